# The system of continuous integration. Each target of the Makefile installs what else it needs.

FROM rust:1.100-bookworm
COPY --from=python:3.15-bookworm /usr/local /usr/local
COPY --from=node:26-bookworm /usr/local /usr/local
COPY --from=golang:1.27-bookworm /usr/local/go /usr/local/go
COPY --from=maven:3.10-eclipse-temurin-25 /opt/java/openjdk /opt/java/openjdk
COPY --from=maven:3.10-eclipse-temurin-25 /usr/share/maven /usr/share/maven
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/micromamba
ENV JAVA_HOME=/opt/java/openjdk
ENV PATH=/usr/local/go/bin:/opt/java/openjdk/bin:/usr/share/maven/bin:$PATH
# The clone belongs to a user of the host.
RUN ldconfig && rustup component add clippy rustfmt && git config --system --add safe.directory '*'
ENV INSTALL_PACKAGES=1
