# An image with the `ticketlock` program, which is both the server and the command-line client. It only contains the program,
# its shared libraries, the public certificate authorities and their licences, has no shell, and does not run as root.

FROM rust:1.100-bookworm AS build
WORKDIR /build
COPY . .
# With the name of a release's archive in the context, the image gets that program, and nothing is compiled.
ARG ARCHIVE
# Cache mounts would need BuildKit, which not every Docker uses. `rm` keeps the build's files out of Docker's cache.
RUN if [ -n "$ARCHIVE" ]; then \
        tar -xf "$ARCHIVE" \
        && install -D bin/ticketlock /image/usr/local/bin/ticketlock \
        && install -D share/doc/ticketlock/copyright /image/usr/share/doc/ticketlock/LICENSE \
        && cp share/doc/ticketlock/NOTICES.txt /image/usr/share/doc/ticketlock; \
    else \
        cargo build --profile dist --locked --features jemalloc -p ticketlock \
        && install -D target/dist/ticketlock /image/usr/local/bin/ticketlock \
        && install -D LICENSE /image/usr/share/doc/ticketlock/LICENSE \
        && scripts/notices.sh > /image/usr/share/doc/ticketlock/NOTICES.txt \
        && rm -r target /usr/local/cargo/registry; \
    fi
# Copies the dynamic loader and the shared libraries of the program to the same paths in the image. Podman ignores the instruction SHELL,
# so these commands have to work in sh.
RUN ldd /image/usr/local/bin/ticketlock > ldd.txt \
    && grep -o '/[^ ]*' ldd.txt > libraries.txt \
    && while read -r library; do install -D "$library" "/image$library" || exit; done < libraries.txt \
    && install -d -m 0700 -o 65532 -g 65532 /image/data \
    && install -D -m 0644 /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/ca-certificates.crt \
    && cp --parents /usr/share/doc/libc6/copyright /usr/share/doc/libgcc-s1/copyright /usr/share/doc/ca-certificates/copyright \
        /usr/share/common-licenses/* /image \
    && dpkg-query --show libc6 libgcc-s1 ca-certificates > /image/usr/share/doc/debian-packages.txt \
    && echo 'ticketlock:x:65532:65532::/nonexistent:/nonexistent' > /image/etc/passwd \
    && echo 'ticketlock:x:65532:' > /image/etc/group

FROM scratch
LABEL org.opencontainers.image.title="ticketlock" \
      org.opencontainers.image.description="A fair distributed lock service over gRPC" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /image/ /
USER 65532:65532
# The server recognises this exact value, and does not let it override a database in its settings.
ENV TICKETLOCK_STORE=file:/data
# For the socket for operators, if the store is a database. The server also recognises the image by this exact value.
ENV RUNTIME_DIRECTORY=/data
VOLUME /data
EXPOSE 8476 8477
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=5s CMD ["/usr/local/bin/ticketlock", "health", "--socket-dir", "/data"]
ENTRYPOINT ["/usr/local/bin/ticketlock"]
# Without TLS and authentication, the server rejects this address unless the user sets TICKETLOCK_INSECURE=true. The addresses are flags,
# because variables would override a configuration file that chooses loopback.
CMD ["serve", "--listen", "0.0.0.0:8476", "--http", "0.0.0.0:8477"]
