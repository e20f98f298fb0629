//! `man`: generates manual pages from the help texts of the commands.

use crate::args;
use crate::terminal::outcome::{CliError, Outcome};

pub fn run(man: &args::Man) -> Result<Outcome, CliError> {
    let folder = &man.folder;
    std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(args::command(), folder))
        .map_err(|error| CliError::Failed(format!("cannot write manual pages to {}: {error}", folder.display())))?;
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_has_a_manual_page() {
        let folder = tempfile::tempdir().unwrap();
        run(&args::Man { folder: folder.path().join("man1") }).unwrap();
        let has_page = |name: &str| folder.path().join("man1").join(name).is_file();
        for command in args::command().get_subcommands() {
            assert_eq!(has_page(&format!("shkv-{}.1", command.get_name())), !command.is_hide_set(), "{command}");
        }
        assert!(has_page("shkv.1") && has_page("shkv-keyspace-create.1"));
    }
}
