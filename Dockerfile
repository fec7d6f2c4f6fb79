# weft in an image, after `make image`:
#
#   docker run -e WEFT_UPSTREAM=redis://redis:6379 -e WEFT_LISTEN=0.0.0.0:6380 -e WEFT_PASSWORD -p 6380:6380 weft
#   docker run -v "$PWD/proxy.yaml":/etc/weft/proxy.yaml:ro -p 6380:6380 weft
#
# Clients outside the container cannot reach its loopback. For them weft must listen on 0.0.0.0, which needs a password.

FROM rust:1.100-bookworm AS build
WORKDIR /weft
COPY . .
ARG WEFT_COMMIT
RUN cargo build --profile best --locked --bin weft && deploy/package/tree.sh target/best/weft /image /usr/local
RUN install -m 755 deploy/package/entrypoint.sh /image/usr/local/bin/weft-entrypoint

FROM debian:bookworm-slim
COPY --from=build /image /
# The slim image has no CAs, which weft needs for TLS to a managed service.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# Frees the memory of each large value at once. Otherwise glibc keeps it, and weft may exceed the container's limit.
ENV MALLOC_MMAP_THRESHOLD_=1048576
# Keeps a little for smaller values, whose page faults would halve their rate.
ENV MALLOC_TRIM_THRESHOLD_=4194304
# A number, so that Kubernetes can see that it is not root.
USER 10001:10001
EXPOSE 6380
# NOAUTH counts as healthy: it shows that weft accepts connections.
HEALTHCHECK --interval=5s --timeout=3s --start-period=10s --retries=3 CMD ["bash", "-c", \
    "exec 3<>/dev/tcp/127.0.0.1/6380 && printf 'PING\\r\\n' >&3 && read -r reply <&3 && [[ $reply == +PONG* || $reply == -NOAUTH* ]]"]
ENTRYPOINT ["weft-entrypoint"]
