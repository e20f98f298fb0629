//! `serve`: runs a node and a balancer in this process, as one of several equal members of a cluster.

use crate::args;
use crate::args::Global;
use crate::server::balancer;
use crate::server::config::{bootstrap, discovery, http_limits, is_default_auto, node_config};
use crate::server::health_check;
use crate::server::node::{local_addr, own_node, start_unless_stopped};
use crate::server::process::Signals;
use crate::server::security::Security;
use crate::server::{client_settings, redis_passwords};
use crate::terminal::outcome::{CliError, Outcome};
use shkv_node::NodeConfig;
use shkv_server::{Balancer, BalancerConfig, CausalMember, Listeners};

/// Default port of a balancer.
const LISTEN_PORT: u16 = 7400;
/// Default port of the node of `serve`.
const NODE_PORT: u16 = 7401;

/// Runs a node and a balancer until they are stopped. The node starts first, because the balancer connects to it, and stops last, because
/// the balancer needs it.
pub async fn run(global: &Global, args: args::Serve) -> Result<Outcome, CliError> {
    let mut signals = Signals::new()?;
    let settings = member_settings(&args)?;
    if args.join.is_empty() && settings.causal.as_ref().is_some_and(|member| member.shard_count.is_none()) {
        tracing::info!(
            "SHARD_COUNT is not set: this member joins a cluster, or one with a single shard is created when all members in VIEW have started"
        );
    }
    let advertise = args.member.advertise.as_deref().and_then(|addr| addr.rsplit_once(':'));
    let advertise = advertise.and_then(|(host, _)| Some(format!("{host}:{}", settings.listen.rsplit_once(':')?.1)));
    let advertised = args.discovery.hosts();
    let listen_addrs =
        [&settings.listen[..], &settings.node_listen, &settings.http].into_iter().chain(args.redis.as_deref());
    let listen_addrs = listen_addrs.chain(args.etcd.iter().map(|endpoint| &endpoint.addr[..]));
    let listen_addrs = listen_addrs.chain(args.discovery.listen_addrs());
    let hosts = args.member.advertise.iter().chain(&args.member.advertise_outside).chain(&args.causal.socket_address);
    let hosts = hosts.chain(&args.dialects.http_host).chain(&advertised).map(String::as_str);
    // The clients of the causal store have no credentials.
    let open = args.security.open || settings.causal.is_some();
    let security = Security::of(global, &args::Security { open, ..args.security.clone() }, listen_addrs, hosts)?;
    let config = BalancerConfig {
        keyring: security.keyring.clone(),
        web_tls: security.web_tls.clone(),
        http: Some(settings.http.clone()),
        redis: args.redis.clone(),
        redis_passwords: redis_passwords::load(&args.redis_password, &security)?,
        etcd: args.etcd.clone(),
        discovery: discovery(&args.discovery, &args.etcd)?,
        causal: settings.causal.clone(),
        http_node: Some(settings.name.clone()),
        http_limits: http_limits(1),
        dialects: args.dialects.response_formats(),
        web_access: args.dialects.access(&security.names),
        nodes: settings.join.clone(),
        advertise,
        bootstrap: settings.bootstraps.then(|| {
            // Each member gets slots without a reshard.
            let members = args.discovery.redis_cluster.as_ref().map(|_| settings.join.len().max(1) as u32);
            bootstrap(
                &args::Layout { shards: args.layout.shards.or(members), ..args.layout.clone() },
                args.redis.as_deref(),
            )
        }),
        replace_after: args.healing.replace_after(settings.causal.is_none()), // a member of the causal store is replaced sooner
        shard_bytes: args.healing.shard_bytes,
        awaits_restore: args.layout.await_restore,
        is_default_auto: is_default_auto(
            &args.layout,
            args.redis.as_deref().or(args.discovery.redis_cluster.as_deref()),
        ),
        ..BalancerConfig::new(&settings.listen)
    };
    let listeners = Listeners::open(&config).await.map_err(|error| CliError::Failed(error.to_string()))?;
    // The node registers at its own balancer first, which tells the node at which address other members reach it.
    let join = std::iter::once(local_addr(listeners.addr())).chain(settings.join.clone()).collect();
    let node = node_config(&args.member, &settings.node_listen, join, &args.tuning, &security);
    let node = NodeConfig { name: settings.name.clone(), ..node };
    let Some((data_dir_lock, node)) = start_unless_stopped(node, &mut signals).await? else { return Ok(Outcome::Done) };
    health_check::start(listeners.addr(), security.keyring.clone());
    let config = BalancerConfig { own: Some(own_node(&node)), ..config };
    let started = tokio::select! { // if another arm cancels the start, the next run resumes it
        started = Balancer::start_with(config.clone(), listeners) => started.map_err(|error| CliError::Failed(error.to_string())),
        reason = node.failed() => Err(CliError::Stopped(reason)),
        () = signals.next() => {
            node.stop().await;
            return Ok(Outcome::Done);
        }
    };
    let result = match started {
        Ok(balancer) => {
            let result = tokio::select! { // dropping the first arm loses nothing: the balancer is stopped below
                result = balancer::serve(global, &balancer, &mut signals) => result,
                reason = node.failed() => Err(CliError::Stopped(reason)),
                never = client_settings::report(&node, &config, &args.security) => match never {},
            };
            node.announce_stop();
            drop(data_dir_lock); // lets the next process wait for this one instead of failing
            // Sentinel names the member of the next leader, so that clients move only once.
            tokio::join!(node.resign(), balancer.stop());
            result
        }
        Err(error) => Err(error),
    };
    node.stop().await;
    result
}

/// Returns the default addresses of a balancer and a node on this machine. A member of the causal store listens only at the host of
/// its socket address.
pub fn default_addrs(socket_address: Option<&str>) -> Vec<String> {
    let own = socket_address.and_then(|address| address.rsplit_once(':')).map(|(host, _)| host);
    let hosts = own.into_iter().chain(["127.0.0.1"]);
    hosts.flat_map(|host| [LISTEN_PORT, NODE_PORT].map(|port| format!("{host}:{port}"))).collect()
}

/// Settings of `serve` with defaults filled in. For a member of the causal store, they are derived from its address and view.
#[derive(Debug, PartialEq, Eq)]
struct MemberSettings {
    name: String,
    join: Vec<String>,
    bootstraps: bool,
    listen: String,
    node_listen: String,
    http: String,
    causal: Option<CausalMember>,
}

fn member_settings(args: &args::Serve) -> Result<MemberSettings, CliError> {
    let or_default = |named: &Option<String>, default: String| named.clone().unwrap_or(default);
    let Some(address) = args.causal.socket_address.clone() else {
        return Ok(MemberSettings {
            name: args.member.name.clone(),
            join: args.join.clone(),
            bootstraps: args.bootstrap_all,
            listen: or_default(&args.listen, format!("127.0.0.1:{LISTEN_PORT}")),
            node_listen: or_default(&args.node_listen, format!("127.0.0.1:{NODE_PORT}")),
            http: or_default(&args.http, "127.0.0.1:8080".into()),
            causal: None,
        });
    };
    let host_of = |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
    let host = host_of(&address);
    let mut view = args.causal.view.clone();
    view.sort();
    view.dedup();
    if !view.contains(&address) {
        return Err(CliError::Usage(format!("VIEW does not have SOCKET_ADDRESS {address}: {}", view.join(","))));
    }
    let listed = view.iter().map(|member| format!("{}:{LISTEN_PORT}", host_of(member))).collect();
    let name =
        if args.member.name == args::NAME_DEFAULT { address.replace(':', "-") } else { args.member.name.clone() };
    Ok(MemberSettings {
        join: if args.join.is_empty() { listed } else { args.join.clone() },
        bootstraps: args.bootstrap_all || args.join.is_empty(),
        listen: or_default(&args.listen, format!("{host}:{LISTEN_PORT}")),
        node_listen: or_default(&args.node_listen, format!("{host}:{NODE_PORT}")),
        http: or_default(&args.http, address.clone()),
        causal: Some(CausalMember { node: name.clone(), address, view, shard_count: args.causal.shard_count }),
        name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use clap::Parser;

    /// `docs/use/older-systems.md` lists the replacements for the commands of older systems.
    #[test]
    fn replacement_commands_parse() {
        let page = include_str!("../../../docs/use/older-systems.md");
        let table = page.split("\n## ").find(|section| section.starts_with("Start shkv")).unwrap();
        let cells = table.lines().filter_map(|line| line.split('|').nth(2));
        let mut count = 0;
        for command in cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)) {
            let Some((before, after)) = command.split_once("shkv ") else { continue };
            let mut line: Vec<String> = vec!["shkv".into()];
            line.extend(after.split(' ').map(String::from));
            for (name, value) in before.split(' ').filter_map(|word| word.split_once('=')) {
                if ["SOCKET_ADDRESS", "VIEW", "SHARD_COUNT"].contains(&name) {
                    line.extend([format!("--{}", name.to_lowercase().replace('_', "-")), value.to_owned()]);
                }
            }
            if let Command::Serve(args) =
                Cli::try_parse_from(&line).unwrap_or_else(|error| panic!("{command}: {error}")).command
            {
                let member = member_settings(&args).unwrap();
                assert!(member.causal.is_some(), "{command}");
                assert!(member.bootstraps && member.join.len() == args.causal.view.len(), "{command}");
            }
            count += 1;
        }
        assert!(count >= 5, "the table has {count} commands");
    }

    #[test]
    fn ping_uses_listen_addresses() {
        let own = "10.10.0.2:8080";
        for flags in [&["--socket-address", own, "--view", own][..], &["--bootstrap"]] {
            let line = ["shkv", "serve", "--data", "a"].iter().chain(flags);
            let Command::Serve(args) = Cli::try_parse_from(line).unwrap().command else { panic!("not serve") };
            let member = member_settings(&args).unwrap();
            let addrs = default_addrs(args.causal.socket_address.as_deref());
            assert!(addrs.contains(&member.listen) && addrs.contains(&member.node_listen), "{addrs:?}");
        }
    }
}
