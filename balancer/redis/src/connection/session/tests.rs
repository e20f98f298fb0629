//! Tests of a connection's state.

use super::*;
use shkv_net::access::Secret;
use shkv_proto::access::{AccessId, Grant, Right, Rights};

fn action_of(session: &mut Session, line: &str) -> Action {
    session.next_action(&Vec::from_iter(line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes()))))
}

fn reply_to(session: &mut Session, line: &str) -> String {
    match action_of(session, line) {
        Action::Reply(Reply::Simple(word)) => word.into(),
        Action::Reply(Reply::Error(text)) => text,
        action => format!("{action:?}"),
    }
}

#[test]
fn invalid_command_aborts_the_transaction() {
    let mut session = Session::new(None);
    for (line, answer) in [
        ("exec", "ERR EXEC without MULTI"),
        ("multi", "OK"),
        ("multi", "ERR MULTI calls can not be nested"),
        ("watch a", "ERR WATCH inside MULTI is not allowed"),
        ("set a 1", "QUEUED"),
        ("ping", "QUEUED"),
    ] {
        assert_eq!(reply_to(&mut session, line), answer, "{line}");
    }
    let Action::Exec(commands, _) = action_of(&mut session, "EXEC") else { panic!("expected Action::Exec") };
    assert_eq!(commands.len(), 2);
    assert_eq!(commands[1], Command::Reply(Reply::Simple("PONG")));
    for wrong in ["get", "flushdb", "select 1", "select", "client reply off", "nosuch a b", "set a 1 nx xx"] {
        assert_eq!(reply_to(&mut session, "MULTI"), "OK");
        assert!(reply_to(&mut session, wrong).starts_with("ERR "), "{wrong}");
        assert_eq!(reply_to(&mut session, "SET a 1"), "QUEUED");
        assert!(reply_to(&mut session, "EXEC").starts_with("EXECABORT "), "{wrong}");
    }
    assert_eq!(reply_to(&mut session, "DISCARD"), "ERR DISCARD without MULTI");
    assert_eq!(reply_to(&mut session, "MULTI"), "OK");
    assert!(reply_to(&mut session, "CONFIG RESETSTAT").ends_with("inside a transaction: CONFIG RESETSTAT"));
}

#[test]
fn hello_and_select_change_the_session() {
    let mut session = Session::new(None);
    assert_eq!(action_of(&mut session, "HELLO 3 SETNAME me"), Action::Hello);
    assert_eq!((session.protocol, &session.name[..]), (Protocol::Resp3, &b"me"[..]));
    for (line, answer) in [
        ("select 15", "OK"),
        ("select 16", "ERR DB index is out of range"),
        ("select a", "ERR value is not an integer or out of range"),
        ("hello 4", "NOPROTO unsupported protocol version"),
        ("hello 2 name", "ERR Syntax error in HELLO option 'name'"),
        ("cluster slots", "ERR This instance has cluster support disabled"),
        ("echo", "ERR wrong number of arguments for 'echo' command"),
        ("watch", "ERR wrong number of arguments for 'watch' command"),
        (
            "a_command_that_has_a_very_long_name",
            "ERR unknown command 'a_command_that_has_a_very_long_name', with args beginning with: ",
        ),
    ] {
        assert_eq!(reply_to(&mut session, line), answer, "{line}");
    }
    for line in ["AUTH x", "AUTH other x", "HELLO 2 AUTH other x"] {
        assert!(reply_to(&mut session, line).starts_with("ERR AUTH <password> called without"), "{line}");
    }
    assert_eq!(reply_to(&mut session, "AUTH default x"), "OK");
    assert_eq!(action_of(&mut session, "HELLO 3 AUTH default x"), Action::Hello);
    assert_eq!(session.database, 15);
    assert_eq!(action_of(&mut session, "RESET"), Action::Reset);
    assert_eq!((session.database, session.protocol), (0, Protocol::Resp2));
}

#[test]
fn closed_cluster_requires_a_valid_token() {
    let keyring = Keyring::new(Secret::new([1; 32]).into(), false).unwrap();
    let rights = Rights::Rows(vec!["default".parse::<Right>().unwrap()]);
    let grant = Grant { id: AccessId(1), name: "web".into(), rights, expires_unix_s: None };
    let token = keyring.sign(&grant).unwrap().as_text().to_owned();
    for line in [format!("AUTH {token}"), format!("AUTH default {token}"), format!("HELLO 3 AUTH default {token}")] {
        let mut session = Session::new(Some(keyring.clone()));
        assert!(reply_to(&mut session, "GET a").starts_with("NOAUTH "));
        assert!(reply_to(&mut session, "HELLO 3").starts_with("NOAUTH "));
        assert!(reply_to(&mut session, "AUTH x").starts_with("WRONGPASS "));
        assert!(reply_to(&mut session, "HELLO 3 AUTH x y").starts_with("WRONGPASS "));
        assert!(session.caller().is_none());
        assert!(!reply_to(&mut session, &line).contains("WRONGPASS"));
        assert!(matches!(session.caller(), Some(Caller::Token(grant)) if grant.name == "web"));
    }
    let mut session = Session::new(Some(keyring.clone()));
    assert_eq!(reply_to(&mut session, &format!("AUTH {token}")), "OK");
    keyring.revoke([AccessId(1)]);
    session.check_token();
    assert!(session.caller().is_none());
    assert!(reply_to(&mut session, "GET a").starts_with("NOAUTH "));
    let open = Keyring::new(Secret::new([1; 32]).into(), true).unwrap();
    assert!(Session::new(Some(open)).caller().is_some());
}
