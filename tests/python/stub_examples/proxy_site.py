"""An active server and a standby behind HAProxy, with the flags and the configuration of docs/operate/proxies.md."""

from manual.examples import blocks
from manual.standby_site import StandbySite
from processes import Child
from proxies.reverse_proxies import tool_environment
from support.paths import TARGET
from support.pauses import wait_for

(CONFIGURATION,) = blocks("docs/operate/proxies.md", "haproxy")


class ProxySite(StandbySite):
    """`server` is the active one. HAProxy listens at the default endpoint, without TLS or access tokens."""

    def set_up_server(self) -> None:
        self.store = self.start_postgres()
        self.start_at("10.0.0.1")
        wait_for("an active server", lambda: self.is_ready("10.0.0.1:8477"))
        active = self.server
        self.start_at("10.0.0.2")
        self.server = active

        # The three programs share one network, so none can listen on all addresses.
        text = CONFIGURATION.replace("bind :8476", "bind 127.0.0.1:8476")
        (self.folder / "haproxy.cfg").write_text(text)
        haproxy = TARGET / "tools/proxies/usr/sbin/haproxy"
        command = self.shell(f"exec {haproxy} -db -f haproxy.cfg")
        proxy = Child(*command, env=tool_environment("proxies"))
        self.cleanup.enter_context(proxy)
        proxy.expect("ticketlock/second is DOWN")

    def start_at(self, host: str) -> None:
        self.run(f"ip address add {host}/32 dev lo")
        self.serve(
            f"ticketlock serve --listen {host}:8476 --http {host}:8477 --insecure"
            f" --store {self.store} --admin-socket {self.folder}/{host}.sock"
        )

    def is_ready(self, address: str) -> bool:
        return "ready" in self.run(
            f"curl -s --fail -o /dev/null {address}/readyz && echo ready; true"
        )
