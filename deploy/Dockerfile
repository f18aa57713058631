# The image of a node, built from source:
#
#     docker build --tag raftcache:local --file deploy/Dockerfile .
#
# It needs a registry for the first stage. Without one, `make image` builds the last stage alone, with
# what deploy/rootfs.sh lays out on the machine: what follows `FROM scratch` must stay free of
# anything but COPY and metadata.
FROM rust:1.100-slim-bookworm AS build
# Luau is C++, and the slim image has only a C compiler. deploy/rootfs.sh copies libstdc++ into the image.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates g++
WORKDIR /src
COPY . .
RUN cargo build --release --locked && deploy/rootfs.sh target/release/raftcache /out

FROM scratch
COPY --from=build /out/root/ /
# A named volume takes over the owner of the directory that it is mounted on.
COPY --from=build --chown=65532:65532 /out/data/ /var/lib/raftcache/
# On these addresses, a node starts only with a password, and with TLS or a cluster secret: docs/operate/deploy.md.
ENV RAFTCACHE_NODE__DATA_DIR=/var/lib/raftcache \
    RAFTCACHE_LISTEN__GRPC=0.0.0.0:8080 \
    RAFTCACHE_LISTEN__HTTP=0.0.0.0:8081 \
    RAFTCACHE_LISTEN__RESP=0.0.0.0:7001 \
    RAFTCACHE_LISTEN__PEER=0.0.0.0:9001
USER 65532:65532
VOLUME /var/lib/raftcache
EXPOSE 8080 8081 7001 9001 27001 27101
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/raftcache"]
CMD ["serve"]
