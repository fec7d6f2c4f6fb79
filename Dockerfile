# weft in an image, after `make image`:
#
#   docker run -e WEFT_PASSWORD -p 6380:6380 weft --upstream redis://redis:6379 --listen 0.0.0.0:6380
#   docker run -v "$PWD/proxy.yaml":/etc/weft/proxy.yaml:ro -p 6380:6380 weft
#
# In a container weft listens on 0.0.0.0, since loopback is the container's own; therefore it needs a password.

FROM rust:1-bookworm AS build
WORKDIR /weft
COPY . .
ARG WEFT_COMMIT
RUN cargo build --profile best --locked --bin weft && deploy/package/tree.sh target/best/weft /image /usr/local

FROM debian:bookworm-slim
COPY --from=build /image /
# Frees the memory of each large value at once. Otherwise glibc keeps it, and weft may exceed the container's limit.
ENV MALLOC_MMAP_THRESHOLD_=1048576
# Keeps a little for smaller values, whose page faults would halve their rate.
ENV MALLOC_TRIM_THRESHOLD_=4194304
# A number, so that Kubernetes can see that it is not root.
USER 10001:10001
EXPOSE 6380
# Whoever answers a PING serves, also by asking for a password.
HEALTHCHECK --interval=5s --timeout=3s --start-period=10s --retries=3 CMD ["bash", "-c", \
    "exec 3<>/dev/tcp/127.0.0.1/6380 && printf 'PING\\r\\n' >&3 && read -r reply <&3 && [[ $reply == +PONG* || $reply == -NOAUTH* ]]"]
ENTRYPOINT ["weft"]
CMD ["--config", "/etc/weft/proxy.yaml"]
