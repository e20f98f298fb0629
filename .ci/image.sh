# shellcheck shell=bash
# Builds the container image of the binary under test, or skips the step. Source it after step.sh.

has_compose() {
    docker compose version >/dev/null 2>&1 || command -v docker-compose >/dev/null
}
if ! docker info >/dev/null 2>&1 || ! has_compose; then
    skip "${step:?}" 'the step needs a Docker engine with Compose'
    exit
fi
build
export SHKV_DOCKER_IMAGE=shkv:ci
docker/build "$SHKV_DOCKER_IMAGE" "${shkv:?}"
