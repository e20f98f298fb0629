# shellcheck shell=bash
# Starts etcd for benchmarks. Needs tests/processes.sh.

# is_etcd_healthy PORT
is_etcd_healthy() (
    exec 3<>"/dev/tcp/127.0.0.1/$1" || return 1
    printf 'GET /health HTTP/1.0\r\n\r\n' >&3
    grep -q '"health":"true"' <&3
)

# start_etcd_members PORT [FLAG…]: starts three members, for clients at PORT and the next two ports, and waits until they serve.
start_etcd_members() {
    local port="$1" copy client peer
    shift
    local members="m0=http://127.0.0.1:$((port + 10)),m1=http://127.0.0.1:$((port + 11)),m2=http://127.0.0.1:$((port + 12))"
    for copy in 0 1 2; do
        client="http://127.0.0.1:$((port + copy))"
        peer="http://127.0.0.1:$((port + 10 + copy))"
        start "etcd$copy" etcd --name "m$copy" --data-dir "${scratch:?}/etcd$copy" --log-level error --initial-cluster "$members" \
            --listen-client-urls "$client" --advertise-client-urls "$client" \
            --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" "$@"
    done
    until_ready etcd0 is_etcd_healthy "$port"
}
