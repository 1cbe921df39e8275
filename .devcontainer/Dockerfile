# The system of continuous integration. Each target of the Makefile installs what else it needs.

FROM rust:1.95-bookworm
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/micromamba
# The clone belongs to a user of the host.
RUN rustup component add clippy rustfmt && git config --system --add safe.directory '*'
ENV INSTALL_PACKAGES=1
