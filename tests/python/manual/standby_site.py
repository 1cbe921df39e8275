"""The team's server of sites.py, with a standby on PostgreSQL."""

import shlex

from processes import Child
from support.paths import ROOT, TARGET
from support.pauses import wait_for

from manual.examples import RUN_POSTGRES
from manual.sites import HOST, TeamSite

ACTIVE = f"https://{HOST}:8476"
STANDBY = f"https://{HOST}:8486"


class StandbySite(TeamSite):
    """`server` is the active one, at the first address of `TICKETLOCK_ENDPOINT`."""

    def set_up_server(self) -> None:
        self.store = self.start_postgres()
        super().set_up_server()

        active = self.server
        self.start_at(STANDBY)
        self.server = active
        self.variables["TICKETLOCK_ENDPOINT"] = f"{ACTIVE},{STANDBY}"
        wait_for("a standby", lambda: "STANDBY" in self.run("ticketlock health"))

    def start_server(self) -> None:
        self.start_at(ACTIVE)

    def start_at(self, endpoint: str) -> None:
        port = endpoint.rpartition(":")[2]
        self.serve(
            self.on_server(
                f"serve --config ../locks/ticketlock.toml --store {self.store} --http off"
                f" --listen :{port} --advertise {endpoint} --admin-socket ../locks/{port}.sock"
            )
        )

    def start_postgres(self) -> str:
        """Returns the URL of an empty database."""
        paths = {
            "PYTHONPATH": str(ROOT / "tests/python"),
            "CARGO_TARGET_DIR": str(TARGET),
        }
        command = self.shell(f"exec python3 -c {shlex.quote(RUN_POSTGRES)}")
        database = Child(*command, env=self.variables | paths)
        self.cleanup.enter_context(database)
        return database.expect("postgres://.*", 120)[0]
