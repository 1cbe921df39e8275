#!/usr/bin/env python3
"""Builds the container image without Docker, and runs it in the same way as grafana/docker-compose.yml.

The script needs root and the packages that `scripts/prepare.sh image` installs. It uses the Dockerfile without changes, but
replaces the official Rust image by a Debian base system with the toolchain of this machine.

The check uses its own mount, network and process namespaces. It mounts the image read-only, runs a server as the user of the
image, locks and unlocks a key, and lets Prometheus scrape the server.
"""

import json
import os
import shutil
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
WORK = TARGET / "tools" / "image"
PROMETHEUS = TARGET / "tools" / "prometheus" / "usr" / "bin" / "prometheus"
BUILDAH = ["buildah", "--storage-driver", "vfs", "--root", WORK / "storage", "--runroot", WORK / "run"]
RUST_IMAGE = "docker.io/library/rust:1.95-bookworm"
IMAGE = "localhost/ticketlock"
# The files below /usr/share that the licences require, each with a part of its text.
NOTICES = {
    "doc/ticketlock/LICENSE": "Apache License",
    "doc/ticketlock/NOTICES.txt": "tikv-jemalloc-sys jemalloc/COPYING",
    "doc/debian-packages.txt": "libc6",
    "doc/libc6/copyright": "GNU C Library",
    "doc/libgcc-s1/copyright": "GCC Runtime Library Exception",
    "doc/ca-certificates/copyright": "Mozilla",
    "common-licenses/LGPL-2.1": "LESSER GENERAL PUBLIC LICENSE",
}


def run(*command, **options):
    """Runs a command, and returns its output."""
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout.strip()


def build_rust_image():
    """Builds a replacement for the official Rust image from Debian, a C compiler and the toolchain of this machine."""
    if run(*BUILDAH, "images", "--quiet", "--filter", f"reference={RUST_IMAGE}"):
        return
    base = WORK / "base"
    shutil.rmtree(base, ignore_errors=True)
    packages = "ca-certificates,gcc,libc6-dev,make"
    run("debootstrap", "--variant=minbase", f"--include={packages}", "bookworm", base, stderr=subprocess.STDOUT)
    # The network may need additional certificates, for example those of a proxy.
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", base / "etc/ssl/certs/ca-certificates.crt")
    toolchain = Path(run("rustc", "--print", "sysroot"))
    for folder in ["bin", "lib"]:
        shutil.copytree(toolchain / folder, base / "usr/local/cargo" / folder, symlinks=True)
    notices = "share/doc/rust/COPYRIGHT-library.html"
    run("install", "-D", toolchain / notices, base / "usr/local/cargo" / notices)
    container = run(*BUILDAH, "from", "scratch")
    run(*BUILDAH, "add", container, base, "/")
    environment = ["--env", "CARGO_HOME=/usr/local/cargo", "--env", "PATH=/usr/local/cargo/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
    run(*BUILDAH, "config", *environment, container)
    run(*BUILDAH, "commit", "--quiet", container, RUST_IMAGE)
    run(*BUILDAH, "rm", container)
    shutil.rmtree(base)


def wait_for(description, condition, process):
    """Waits until the condition is true. Exits with an error if the process ends, or after one minute."""
    for _ in range(600):
        if process.poll() is not None:
            sys.exit(f"image: {description}: the process exited with status {process.returncode}")
        try:
            if condition():
                return
        except (OSError, subprocess.CalledProcessError):
            pass
        time.sleep(0.1)
    sys.exit(f"image: {description}: timeout after one minute")


def is_scraped():
    """Returns True if Prometheus has scraped the server and loaded the alert rules."""
    with urllib.request.urlopen("http://127.0.0.1:9090/api/v1/targets") as answer:
        targets = json.load(answer)["data"]["activeTargets"]
    with urllib.request.urlopen("http://127.0.0.1:9090/api/v1/rules") as answer:
        groups = json.load(answer)["data"]["groups"]
    return groups and [target["health"] for target in targets] == ["up"]


def check(image, config):
    """Checks the mounted image. `main` calls this in new namespaces."""
    compose = yaml.safe_load((ROOT / "grafana/docker-compose.yml").read_text())["services"]
    run("ip", "link", "set", "lo", "up")
    # Resolves the service names of the compose file.
    hosts = WORK / "hosts"
    hosts.write_text("127.0.0.1 localhost " + " ".join(compose) + "\n")
    run("mount", "--bind", hosts, "/etc/hosts")
    run("mount", "--bind", image, image)
    run("mount", "-o", "remount,bind,ro", image)
    user, group = config["User"].split(":")
    for volume in config["Volumes"]:
        run("mount", "-t", "tmpfs", "-o", f"mode=0700,uid={user},gid={group}", "tmpfs", f"{image}{volume}")
    inside = ["chroot", f"--userspec={user}:{group}", image]
    environment = dict(entry.split("=", 1) for entry in config["Env"])
    server = subprocess.Popen([*inside, *config["Entrypoint"], *config["Cmd"]], env=environment)
    run("grep", "-q", "BEGIN CERTIFICATE", f"{image}/etc/ssl/certs/ca-certificates.crt")
    for file, text in NOTICES.items():
        run("grep", "-qF", text, f"{image}/usr/share/{file}")
    health = config["Healthcheck"]["Test"][1:]
    wait_for("health", lambda: run(*inside, *health, env=environment), server)
    command = [*inside, *config["Entrypoint"]]
    token = run(*command, "lock", "image/check", "--detach", env=environment)
    print(run(*command, "unlock", "image/check", "--token", token, env=environment))

    # Uses the command of the compose file with the paths of this machine.
    paths = {"/etc/prometheus": str(ROOT / "grafana"), "=/prometheus": f"={WORK}/prometheus"}
    command = compose["prometheus"]["command"]
    for inside_path, path in paths.items():
        command = [argument.replace(inside_path, path) for argument in command]
    prometheus = subprocess.Popen([PROMETHEUS, *command], stderr=subprocess.DEVNULL)
    wait_for("scrape", is_scraped, prometheus)
    print("Prometheus scrapes the server and has loaded the alert rules")
    prometheus.terminate()
    prometheus.wait()
    server.terminate()
    if server.wait(timeout=15) != 0:
        sys.exit(f"image: the server exited with status {server.returncode}")


def main():
    if sys.argv[1:2] == ["check"]:
        check(sys.argv[2], json.loads(sys.argv[3]))
        return
    WORK.mkdir(parents=True, exist_ok=True)
    build_rust_image()
    options = ["--pull-never", "--format", "docker", "--isolation", "chroot", "--tag", IMAGE]
    subprocess.run([*BUILDAH, "build", *options, ROOT], check=True)
    container = run(*BUILDAH, "from", "--pull-never", IMAGE)
    try:
        image = run(*BUILDAH, "mount", container)
        config = json.loads(run(*BUILDAH, "inspect", "--type", "image", IMAGE))["Docker"]["config"]
        files = sum(path.lstat().st_size for path in Path(image).rglob("*") if path.is_file() and not path.is_symlink())
        print(f"image: {files / 1e6:.1f} MB, user {config['User']}")
        namespaces = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
        subprocess.run([*namespaces, sys.executable, __file__, "check", image, json.dumps(config)], check=True)
    finally:
        run(*BUILDAH, "rm", container)


if __name__ == "__main__":
    main()
