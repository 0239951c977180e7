# Builds the image with Docker. deploy/image builds the same one without it:
#   docker build -f deploy/Dockerfile -t weft:0.5.0 .
#   docker save -o weft-0.5.0.tar weft:0.5.0
# The symbols of its binaries, for gdb, perf and addr2line:
#   docker build -f deploy/Dockerfile --target debug -o symbols .
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
# Static, so that the image needs no other files. The flags are those of deploy/common.
RUN [ $(uname -m) != aarch64 ] || arm64="-C relocation-model=static"; \
    RUSTFLAGS="-C target-feature=+crt-static $arm64" cargo build --release --locked \
      --target $(uname -m)-unknown-linux-gnu -p weft -p cni-shim
RUN install -D -m 644 LICENSE /out/doc/copyright && deploy/notices >/out/doc/third-party-notices
WORKDIR /out
RUN for name in weft weft-cni; do \
      built=/src/target/$(uname -m)-unknown-linux-gnu/release/$name && \
      objcopy --only-keep-debug $built $name.debug && \
      objcopy --strip-all --add-gnu-debuglink=$name.debug $built $name || exit 1; \
    done

FROM scratch AS debug
COPY --from=build /out/weft.debug /out/weft-cni.debug /

FROM scratch
COPY --from=build /out/weft /out/weft-cni /usr/local/bin/
COPY --from=build /out/doc /usr/share/doc/weft
ENV PATH=/usr/local/bin
ENTRYPOINT ["/usr/local/bin/weft"]
