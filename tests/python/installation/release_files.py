"""Uses each kind of file that `make release` has built, in the way that docs/reference/packages.md describes."""

import os
import re
import shutil
import sys
import tarfile
import tempfile
import unittest
import zipfile
from pathlib import Path

from manual.examples import blocks
from processes import Child
from support.commands import run
from support.paths import ROOT, TARGET

from installation.hosts import PACKAGES, shell

PAGE = "docs/reference/packages.md"
LICENSE = (ROOT / "LICENSE").read_bytes()
SERVE = "serve --listen 127.0.0.1:0 --http off --store file:store --admin-socket admin"
# The pattern of each kind of file with the program, and a script that unpacks FILE so that the program is in usr/bin.
PROGRAMS = {
    "ticketlock_*_{debian}.deb": 'dpkg-deb --extract "$FILE" .',
    "ticketlock-cli_*_{debian}.deb": 'dpkg-deb --extract "$FILE" .',
    "ticketlock-*-{machine}.tar.gz": 'tar -C usr -xf "$FILE"',
    "ticketlock-*-{machine}-static": 'install "$FILE" usr/bin/ticketlock; cp "$FILE.licenses.txt" NOTICES.txt',
    "ticketlock_cli-*_{machine}.whl": 'python3 -m zipfile -e "$FILE" .; install ./*.data/scripts/ticketlock usr/bin',
}
# The program starts itself again as the supervisor, so the kernel has to know qemu. The namespace keeps that from other processes.
# The bytes at offset 18 of an ELF file name the processor.
WITH_QEMU = [
    *("unshare", "--map-root-user", "--mount", "bash", "-ec"),
    rf"""formats=/proc/sys/fs/binfmt_misc; mount -t binfmt_misc none $formats
    echo ':arm64:M:18:\xb7\x00::{TARGET}/tools/qemu/usr/bin/qemu-aarch64-static:F' >$formats/register
    QEMU_LD_PREFIX=/usr/aarch64-linux-gnu exec "$@" """,
    "bash",
]
JAVA_PROJECT = """<project><modelVersion>4.0.0</modelVersion>
<groupId>example</groupId><artifactId>example</artifactId><version>1</version>
<dependencies>{dependencies}</dependencies></project>"""


def only_file(pattern: str) -> Path:
    (file,) = PACKAGES.glob(pattern)
    return file


def contents(archive: Path) -> dict[str, bytes]:
    """Returns the files of a wheel, a jar or a tar archive, by their paths."""
    if archive.suffix in (".whl", ".jar"):
        with zipfile.ZipFile(archive) as package:
            return {name: package.read(name) for name in package.namelist()}
    with tarfile.open(archive) as tar:
        return {
            entry.name: file.read() for entry in tar if (file := tar.extractfile(entry))
        }


def linked_crates(machine: str) -> set[str]:
    """Returns `NAME vVERSION` for the crates of others in the program."""
    options = f"--locked -p ticketlock --features jemalloc --target {machine}-unknown-linux-gnu --edges normal --prefix none"
    tree = run("cargo", "tree", *options.split(), cwd=ROOT, timeout_seconds=300).stdout
    return set(re.findall(r"(?m)^(?!ticketlock)\S+ v\S+", tree))


class ReleaseFilesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def serve(self, *program: str | Path, folder: Path) -> str:
        """Starts a server, and returns its URL."""
        server = self.enterContext(Child(*program, *SERVE.split(), cwd=folder))
        return "http://" + server.expect(r"listening grpc=(\S+)")[1]

    def check_notices(self, notices: str, machine: str) -> None:
        projects = dict(re.findall(r"(?m)^(\S+ v\d\S+)\n(http\S+)?", notices))
        with_text = set(re.findall(r"(?m)^={80}\n(\S+) .*\n={80}", notices))
        # Some projects put their licence into only one of their crates.
        covered = {
            url
            for crate, url in projects.items()
            if url and crate.split()[0] in with_text
        }
        crates = linked_crates(machine)
        self.assertTrue(crates)
        self.assertEqual(crates - projects.keys(), set())
        for crate in crates:
            has_text = crate.split()[0] in with_text or projects[crate] in covered
            self.assertTrue(has_text, f"the notices have no licence for {crate}")
        for part in "jemalloc/COPYING", "LICENSE.httprouter", "Rust Standard Library":
            self.assertTrue(part in notices, f"the notices lack {part}")

    def check_programs(self, machine: str, debian: str, *prefix: str) -> None:
        for number, (pattern, unpack) in enumerate(PROGRAMS.items()):
            file = only_file(pattern.format(machine=machine, debian=debian))
            with self.subTest(file.name):
                folder = self.folder / str(number)
                (folder / "usr/bin").mkdir(parents=True)
                shell(f"FILE='{file}'; {unpack}", folder=folder)
                (notices,) = folder.rglob("NOTICES.txt")
                self.check_notices(notices.read_text(errors="replace"), machine)
                texts = [
                    it.read_bytes() for it in notices.parent.iterdir() if it.is_file()
                ]
                self.assertTrue(any(LICENSE in text for text in texts))

                program = folder / "usr/bin/ticketlock"
                processor = {"x86_64": 0x3E, "aarch64": 0xB7}[machine]
                self.assertEqual(program.read_bytes()[18], processor)
                url = self.serve(*prefix, program, folder=folder)
                job = f"'{program}' lock job --quiet --wait 2m --endpoint {url} -- printenv TICKETLOCK_FENCING_TOKEN"
                self.assertGreater(int(shell(job, *prefix)), 0)

    def test_each_file_has_its_checksum(self) -> None:
        checked = shell("sha256sum --check SHA256SUMS", folder=PACKAGES).splitlines()
        others = set(os.listdir(PACKAGES)) - {"SHA256SUMS"}
        self.assertEqual(set(checked), {f"{name}: OK" for name in others})

    def test_each_library_and_the_chart_have_the_licence(self) -> None:
        for pattern in "*.whl", "*.tgz", "*[0-9].jar", "*-sources.jar":
            archives = list(PACKAGES.glob(pattern))
            self.assertTrue(archives, pattern)
            for archive in archives:
                self.assertTrue(LICENSE in contents(archive).values(), archive.name)

    def test_each_jar_has_its_sources_and_its_javadoc(self) -> None:
        for jar, main_class in [
            ("ticketlock-[0-9]*", "io/ticketlock/Client"),
            ("ticketlock-shedlock-*", "io/ticketlock/shedlock/TicketlockLockProvider"),
            ("ticketlock-spring-*", "io/ticketlock/spring/TicketlockAutoConfiguration"),
        ]:
            for kind, ending in ("sources", "java"), ("javadoc", "html"):
                names = "\n".join(contents(only_file(f"{jar}-{kind}.jar")))
                self.assertIn(f"{main_class}.{ending}", names)

    def test_the_links_of_the_packaged_manual_resolve(self) -> None:
        shell(f"tar -xf '{only_file('*-x86_64.tar.gz')}'", folder=self.folder)
        links = []
        for page in self.folder.glob("share/doc/ticketlock/**/*.md"):
            for link in re.findall(r"\]\(([^):#]+)[)#]", page.read_text()):
                links.append(page.parent / link)
        self.assertTrue(links)
        self.assertEqual([link for link in links if not link.exists()], [])

    def test_each_program_for_x86_64_runs_a_job(self) -> None:
        self.check_programs("x86_64", "amd64")

    def test_each_program_for_arm64_runs_a_job(self) -> None:
        self.check_programs("aarch64", "arm64", *WITH_QEMU)

    def test_the_wheel_runs_a_job_and_a_server_for_pytest(self) -> None:
        job = '\n\ndef test_a_job(ticketlock_server):\n    assert os.system("venv/bin/ticketlock lock job -- touch done") == 0\n'
        (self.folder / "test_app.py").write_text(
            "import os\n" + blocks(PAGE, "python")[0] + job
        )
        wheels = f"'{only_file('*_x86_64.whl')}' '{only_file('*-none-any.whl')}'"
        script = f"'{sys.executable}' -m venv venv; venv/bin/pip install {wheels} pytest; venv/bin/pytest test_app.py"
        self.assertIn("2 passed", shell(script + "; test -e done", folder=self.folder))

    def test_the_libraries_run_the_examples_of_their_pages(self) -> None:
        for pattern in "*-none-any.whl", "*.tgz", "*.jar", "*.pom":
            for file in PACKAGES.glob(pattern):
                shutil.copy(file, self.folder)
        url = self.serve(only_file("*-x86_64-static"), folder=self.folder)
        for name, client, language in [
            ("main.py", "python", "python"),
            ("main.mjs", "typescript", "ts"),
            ("Example.java", "java", "java"),
        ]:
            example = blocks(f"clients/{client}/README.md", language)[0]
            (self.folder / name).write_text(example)
        dependencies = [
            block
            for block in blocks("clients/java/README.md", "xml")
            if "<groupId>io.ticketlock<" in block
        ]
        (self.folder / "pom.xml").write_text(
            JAVA_PROJECT.format(dependencies="".join(dependencies))
        )
        (install,) = blocks(PAGE, "sh", "Client libraries")
        shell(
            f"""'{sys.executable}' -m venv venv; . venv/bin/activate; npm init --yes
            export MAVEN_OPTS="-Dmaven.repo.local=$PWD/repository $MAVEN_OPTS"
            {install}
            mvn --batch-mode org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=jars""",
            folder=self.folder,
        )
        self.assertTrue(list(self.folder.glob("jars/ticketlock-shedlock-*.jar")))
        for command in (
            "venv/bin/python main.py",
            "node main.mjs",
            "java -cp 'jars/*' Example.java",
        ):
            output = shell(f"TICKETLOCK_ENDPOINT={url} {command}", folder=self.folder)
            self.assertRegex(output, r"token \d+")

    def test_helm_renders_the_chart_like_its_source(self) -> None:
        helm = shutil.which("helm") or TARGET / "tools/helm/bin/helm"
        packed, source = (
            shell(
                f"'{helm}' template ticketlock '{chart}' --set image.repository=example/ticketlock,insecure=true"
            )
            for chart in (only_file("*-chart-*.tgz"), "packaging/helm/ticketlock")
        )
        self.assertIn("kind: StatefulSet", packed)
        self.assertEqual(packed, source)
