//! Reports the options of a member that its clients depend on, or by which it creates a cluster, for the status.
//! Addresses and ports are omitted, because they usually differ.

#![expect(clippy::disallowed_methods, reason = "waits for files to be read again")]

use super::security::CHECK_EVERY;
use crate::args;
use shkv_net::access::Keyring;
use shkv_node::Node;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::ClientSetting;
use shkv_server::BalancerConfig;
use shkv_server::problems::FOUNDS_WITH;
use std::collections::BTreeSet;

/// Keeps the node's report current. Cancel-safe.
pub async fn report(node: &Node, config: &BalancerConfig, security: &args::Security) -> ! {
    loop {
        node.report_client_settings(current(config, security));
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn current(config: &BalancerConfig, security: &args::Security) -> Vec<ClientSetting> {
    let flag = |is_set: bool| is_set.then(|| vec![0]);
    let text = |value: &str| vec![key_hash(value.as_bytes())];
    let keyring = config.keyring.as_deref();
    let passwords = config.redis_passwords.as_ref().zip(keyring);
    let etcd_keyspaces = BTreeSet::from_iter(config.etcd.iter().map(|it| it.keyspace.as_deref().unwrap_or_default()));
    // A member without a list asks only itself.
    let listed = || {
        let own = config.nodes.is_empty().then_some(config.advertise.as_ref().unwrap_or(&config.listen));
        config.nodes.iter().chain(own).flat_map(|addr| text(addr)).collect()
    };
    let settings = [
        ("--redis", flag(config.redis.is_some())),
        ("--redis-cluster", flag(config.discovery.redis_cluster.is_some())),
        ("--sentinel", config.discovery.sentinel.as_ref().map(|sentinel| text(&sentinel.name))),
        ("--sentinel-roles", flag(config.discovery.sentinel_roles)),
        ("--etcd", (!config.etcd.is_empty()).then(|| text(&Vec::from_iter(etcd_keyspaces).join(",")))),
        ("--tls-cert", flag(security.tls_cert.is_some())),
        ("--also-open", flag(security.also_open)),
        ("--secret-file", keyring.map(Keyring::secret_fingerprints)),
        ("--redis-password-file", passwords.map(|(passwords, keyring)| passwords.fingerprints(keyring))),
        (FOUNDS_WITH, config.bootstrap.is_some().then(listed)),
    ];
    let setting = |(option, fingerprints): (&str, Option<Vec<u64>>)| ClientSetting {
        option: option.into(),
        fingerprints: fingerprints.unwrap_or_default(),
    };
    settings.into_iter().map(setting).collect()
}
