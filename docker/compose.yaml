# A cluster in containers. Build the image first with docker/build, then use one of these commands:
#
#   docker compose -f docker/compose.yaml up             a balancer and three nodes, without access to the Docker engine
#   docker compose -f docker/compose.yaml up spawner     a balancer that starts and replaces its nodes through the engine's socket.
#                                                        Access to that socket is equivalent to root on the machine.
#
# Then, on the host: shkv put hello world. Clients on the host connect to the published port of each node. Clients that cannot reach the
# nodes use the balancer.
#
# To close the cluster, set SHKV_SECRET="$(shkv secret)" in the environment of `docker compose`, or in a file `.env` in this folder. Clients
# then need the same variable or an access token: see docs/operate/security.md.
version: "3.9"

x-access: &access
  SHKV_SECRET: ${SHKV_SECRET:-}
  SHKV_OPEN: "true" # applies without a secret; the ports are published only on loopback

x-ports: &ports
  - "127.0.0.1:${SHKV_PORT:-7400}:7400"
  - "127.0.0.1:${SHKV_HTTP_PORT:-8080}:8080"
  - "127.0.0.1:${SHKV_REDIS_PORT:-6379}:6379"

services:
  balancer:
    image: ${SHKV_IMAGE:-shkv}
    environment: *access
    command: >-
      balancer --bootstrap-all --nodes server0:7401,server1:7401,server2:7401
      --listen 0.0.0.0:7400 --advertise balancer:7400 --http 0.0.0.0:8080 --redis 0.0.0.0:6379
    ports: *ports
    networks: [shkv]
    restart: unless-stopped

  server0:
    &node
    image: ${SHKV_IMAGE:-shkv}
    environment: *access
    command: >-
      node --name Server0 --data /data --join balancer:7400 --listen 0.0.0.0:7401 --advertise server0:7401
      --advertise-outside 127.0.0.1:${SHKV_NODE0_PORT:-17401}
    ports: ["127.0.0.1:${SHKV_NODE0_PORT:-17401}:7401"]
    volumes: ["server0:/data"]
    networks: [shkv]
    restart: unless-stopped
    stop_grace_period: 20s

  server1:
    <<: *node
    command: >-
      node --name Server1 --data /data --join balancer:7400 --listen 0.0.0.0:7401 --advertise server1:7401
      --advertise-outside 127.0.0.1:${SHKV_NODE1_PORT:-17402}
    ports: ["127.0.0.1:${SHKV_NODE1_PORT:-17402}:7401"]
    volumes: ["server1:/data"]

  server2:
    <<: *node
    command: >-
      node --name Server2 --data /data --join balancer:7400 --listen 0.0.0.0:7401 --advertise server2:7401
      --advertise-outside 127.0.0.1:${SHKV_NODE2_PORT:-17403}
    ports: ["127.0.0.1:${SHKV_NODE2_PORT:-17403}:7401"]
    volumes: ["server2:/data"]

  spawner:
    profiles: [spawn]
    image: ${SHKV_IMAGE:-shkv}
    environment: *access
    command: >-
      balancer --spawn docker --bootstrap-all --expect 3
      --listen 0.0.0.0:7400 --advertise spawner:7400 --http 0.0.0.0:8080 --redis 0.0.0.0:6379
      --docker-image ${SHKV_IMAGE:-shkv} --docker-network ${SHKV_NETWORK:-shkv} --docker-group ${SHKV_NETWORK:-shkv}
      --docker-publish 127.0.0.1:${SHKV_NODE0_PORT:-17401}
    user: "0:0" # the socket belongs to root
    ports: *ports
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    networks: [shkv]
    restart: unless-stopped

networks:
  shkv:
    name: ${SHKV_NETWORK:-shkv}

volumes:
  server0:
  server1:
  server2:
