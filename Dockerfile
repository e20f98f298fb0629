# Builds the image from source: docker build -t shkv .
# If a Rust toolchain is installed, docker/build creates the same image and compiles only what has changed.
FROM rust:1.100-slim AS build
WORKDIR /src
COPY . .
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
    && RUSTFLAGS='-C target-feature=+crt-static' cargo build --release --locked --target "$target" --bin shkv \
    && mkdir -p /image/data \
    && cp "target/$target/release/shkv" /image/shkv

# The same as docker/Dockerfile.
FROM scratch
COPY --from=build --chown=65532:65532 /image/data /data
COPY --from=build /image/shkv /shkv
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
USER 65532:65532
# The allocator otherwise keeps freed memory for a second, which a flood of large writes can take beyond a limit of 1 GiB.
ENV MIMALLOC_PURGE_DELAY=100
VOLUME /data
EXPOSE 7400 7401 8080
HEALTHCHECK --interval=5s --timeout=4s --start-period=5s CMD ["/shkv", "ping", "--container", "--timeout", "3s"]
ENTRYPOINT ["/shkv"]
