# The image contains the binary, an empty data directory, and CA certificates for backups to a bucket. It runs as an unprivileged user.
# docker/build creates it.
FROM scratch
COPY --chown=65532:65532 data /data
COPY root /
USER 65532:65532
# The allocator otherwise keeps freed memory for a second, which a flood of large writes can take beyond a limit of 1 GiB.
ENV MIMALLOC_PURGE_DELAY=100
VOLUME /data
EXPOSE 7400 7401 8080
HEALTHCHECK --interval=5s --timeout=4s --start-period=5s CMD ["/shkv", "ping", "--container", "--timeout", "3s"]
ENTRYPOINT ["/shkv"]
