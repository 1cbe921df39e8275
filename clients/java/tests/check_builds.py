"""Goal: the Java client works as its README says, with the newest libraries, and with virtual threads. `make test-clients` runs this."""

import os
import pathlib
import re
import shutil
import tempfile
import unittest
from unittest import mock

import test_client_java
from manual.examples import ManualTest, blocks
from processes import Server
from support.commands import run
from support.paths import ROOT, TARGET

README = "clients/java/README.md"
SPRING_GUIDE = "docs/guides/spring-boot.md"
CHECKS = TARGET / "clients/java-checks"
OLDEST_GRPC = "1.76.0"
OLDEST_PROTOBUF = "3.25.8"
OLDEST_SPRING_BOOT = "4.0.4"
NEWEST = {
    "grpc": "1.85.1",
    "protobuf": "4.37.1",
    "shedlock": "7.10.1",
    "spring-boot": "4.2.0",
}
# The artifacts that the README installs must not end up in the repository of the user.
MAVEN_OPTS = (
    f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dmaven.repo.local={CHECKS}/repository"
)
PROJECT = """<project>
  <modelVersion>4.0.0</modelVersion><groupId>example</groupId><artifactId>example</artifactId><version>1</version>
  <properties><maven.compiler.release>25</maven.compiler.release></properties>
  <dependencyManagement><dependencies>{managed}</dependencies></dependencyManagement>
  <dependencies>{dependencies}</dependencies>
</project>"""
SNIPPETS = """import io.ticketlock.*;
import java.time.Duration;
import java.util.List;
class Snippets {{
    public static void main(String[] arguments) throws Exception {{
        try (var client = new Client()) {{
            net.javacrumbs.shedlock.core.LockProvider provider = new io.ticketlock.shedlock.TicketlockLockProvider(client);
            {}
        }}
    }}
}}"""
# Uses the options that the README names under "Pools and freezes".
POOL_SNIPPET = """var options = new LockOptions().poolMember().onWait(status -> status.freeze().ifPresent(freeze ->
        System.out.println("frozen by " + freeze.by() + " until " + freeze.until() + ": " + freeze.reason())));
try (var lock = client.lock("staging", options)) {
    System.out.println("testing on " + lock.member().orElseThrow()); // Critical section.
}
"""
SPRING_APPLICATION = """import io.ticketlock.Client;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
public class Application {
    @net.javacrumbs.shedlock.spring.annotation.SchedulerLock(name = "report")
    public void report(Runnable work) {
        work.run();
    }

    public static void main(String[] arguments) throws InterruptedException {
        var context = new AnnotationConfigApplicationContext(Locks.class, Application.class);
        try (var other = new Client()) {
            var main = Thread.currentThread();
            var started = new java.util.concurrent.CountDownLatch(1);
            Thread.startVirtualThread(() -> context.getBean(Application.class).report(() -> {
                started.countDown();
                while (main.getState() != Thread.State.TIMED_WAITING) Thread.yield();
                System.out.print("holders: " + other.get("jobs/report").getHoldersCount());
            }));
            started.await();
            context.close();
            System.out.println(", then " + other.get("jobs/report").getHoldersCount());
        }
    }
}"""

BOOT_APPLICATION = """package example;
import org.springframework.boot.SpringApplication;
@org.springframework.boot.autoconfigure.SpringBootApplication
public class Application {
    public static void main(String[] arguments) throws InterruptedException {
        try (var context = SpringApplication.run(Application.class)) {
            System.out.println("token " + context.getBean(Shipping.class).ship(7));
        }
    }
}"""
MIGRATING_APPLICATION = """package example;
import java.time.*;
import java.util.Optional;
import net.javacrumbs.shedlock.core.*;
import net.javacrumbs.shedlock.spring.annotation.*;
import org.springframework.boot.SpringApplication;
@org.springframework.boot.autoconfigure.SpringBootApplication
@EnableSchedulerLock(defaultLockAtMostFor = "10m")
public class Application {
    @org.springframework.context.annotation.Bean
    LockProvider lockProvider() {
        var permit = new java.util.concurrent.Semaphore(1);
        return task -> permit.tryAcquire() ? Optional.of(permit::release) : Optional.empty();
    }

    @SchedulerLock(name = "report")
    public void report(Runnable work) {
        work.run();
    }

    public static void main(String[] arguments) throws InterruptedException {
        try (var context = SpringApplication.run(Application.class); var other = new io.ticketlock.Client()) {
            var old = context.getBean("lockProvider", LockProvider.class);
            var task = new LockConfiguration(Instant.now(), "report", Duration.ofHours(1), Duration.ZERO);
            Runnable work = () -> System.out.println(
                "ran: " + old.lock(task).isEmpty() + " " + other.get("jobs/report").getHoldersCount());
            try (var lock = other.lock("jobs/report")) {
                context.getBean(Application.class).report(work);
            }
            context.getBean(Application.class).report(work);
            context.getBean(Application.class).report(work);
        }
    }
}"""


def dependency(name: str, version: str, rest: str = "") -> str:
    group, artifact = name.split(":")
    return f"<dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{version}</version>{rest}</dependency>"


def bom(name: str, version: str) -> str:
    return dependency(name, version, "<type>pom</type><scope>import</scope>")


def shell(script: str, folder: pathlib.Path) -> None:
    environment = os.environ | {"MAVEN_OPTS": MAVEN_OPTS}
    run("bash", "-ec", script, cwd=folder, env=environment, timeout_seconds=3600)


def setUpModule() -> None:
    """Runs the commands of the README and the Spring Boot guide in a copy of the repository."""
    shutil.rmtree(CHECKS / "repository/io/ticketlock", ignore_errors=True)
    with tempfile.TemporaryDirectory() as copy:
        for part in ("clients/java", "proto/ticketlock"):
            shutil.copytree(
                ROOT / part,
                pathlib.Path(copy, part),
                ignore=shutil.ignore_patterns("target"),
            )
        commands = blocks(README, "sh") + blocks(SPRING_GUIDE, "sh")
        shell("".join(commands), pathlib.Path(copy))


class NewProjectTest(ManualTest):
    def build(self, dependencies: list[str], managed: str = "", **sources: str) -> str:
        """Compiles a new Maven project, and returns its class path."""
        (self.folder / "pom.xml").write_text(
            PROJECT.format(dependencies="".join(dependencies), managed=managed)
        )
        (self.folder / "src/main/java").mkdir(parents=True)
        for name, text in sources.items():
            (self.folder / f"src/main/java/{name}.java").write_text(text)
        shell(
            "mvn -B compile org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath -Dmdep.outputFile=path",
            self.folder,
        )
        return f"{self.folder}/target/classes:{(self.folder / 'path').read_text()}"

    def test_the_first_program_takes_a_lock(self) -> None:
        path = self.build(blocks(README, "xml")[:1], Example=blocks(README, "java")[0])
        self.assertRegex(self.output_of(f"java -cp {path} Example"), r"(?m)^token \d+$")

    def test_the_first_program_works_with_the_oldest_grpc(self) -> None:
        managed = bom("io.grpc:grpc-bom", OLDEST_GRPC)
        managed += dependency("com.google.protobuf:protobuf-java", OLDEST_PROTOBUF)
        path = self.build(
            blocks(README, "xml")[:1],
            managed,
            Example=blocks(README, "java")[0],
        )
        self.assertIn(f"grpc-netty-shaded-{OLDEST_GRPC}.jar", path)
        self.assertRegex(self.output_of(f"java -cp {path} Example"), r"(?m)^token \d+$")

    def test_the_first_program_works_in_a_jar_from_the_shade_plugin(self) -> None:
        self.build(blocks(README, "xml")[:1], Example=blocks(README, "java")[0])
        shell(
            "mvn -B package org.apache.maven.plugins:maven-shade-plugin:3.6.2:shade",
            self.folder,
        )
        output = self.output_of(f"java -cp {self.folder}/target/example-1.jar Example")
        self.assertRegex(output, r"(?m)^token \d+$")

    def test_a_task_with_the_spring_beans_holds_its_lock_through_the_shutdown(
        self,
    ) -> None:
        dependencies = [
            *blocks(README, "xml"),
            dependency("net.javacrumbs.shedlock:shedlock-spring", NEWEST["shedlock"]),
        ]
        path = self.build(
            dependencies,
            Locks=blocks(README, "java")[-1],
            Application=SPRING_APPLICATION,
        )
        self.assertIn(
            "holders: 1, then 0", self.output_of(f"java -cp {path} Application")
        )

    def run_spring_boot(self, version: str, more: list[str], **sources: str) -> str:
        boot = "org.springframework.boot:spring-boot"
        path = self.build(
            [
                *blocks(SPRING_GUIDE, "xml"),
                dependency(f"{boot}-starter", version),
                *more,
            ],
            bom(f"{boot}-dependencies", version),
            **sources,
        )
        return self.output_of(f"java -cp {path} example.Application")

    def test_the_starter_works_with_the_oldest_spring_boot_and_nothing_else(
        self,
    ) -> None:
        output = self.run_spring_boot(
            OLDEST_SPRING_BOOT,
            [],
            Application=BOOT_APPLICATION,
            Shipping="package example;" + blocks(SPRING_GUIDE, "java")[0],
        )
        self.assertRegex(output, r"(?m)^token \d+$")

    def test_a_migrating_task_holds_both_locks(self) -> None:
        output = self.run_spring_boot(
            NEWEST["spring-boot"],
            [dependency("net.javacrumbs.shedlock:shedlock-spring", NEWEST["shedlock"])],
            Application=MIGRATING_APPLICATION,
            BothLocks="package example;" + blocks(SPRING_GUIDE, "java")[1],
        )
        self.assertEqual(re.findall("ran: .*", output), ["ran: true 1"] * 2)

    def test_the_other_examples_and_all_tests_pass_with_the_newest_libraries(
        self,
    ) -> None:
        managed = bom("io.grpc:grpc-bom", NEWEST["grpc"])
        managed += dependency("com.google.protobuf:protobuf-java", NEWEST["protobuf"])
        dependencies = [
            *blocks(README, "xml"),
            dependency("net.javacrumbs.shedlock:shedlock-core", NEWEST["shedlock"]),
        ]
        statements = [
            it for it in blocks(README, "java") if not it.startswith("import ")
        ]
        statements.append(POOL_SNIPPET)
        path = self.build(
            dependencies,
            managed,
            Snippets=SNIPPETS.format("".join(f"{{{it}}}" for it in statements)),
        )
        self.output_of("ticketlock pool set staging --members a,b,c")
        self.assertRegex(
            self.output_of(f"java -cp {path} Snippets"),
            r"shipped\ntoken \d+\ntesting on a$",
        )

        # The tests are those of the usual build. Of its libraries, they only need JUnit, and the example its SDKs.
        usual, build = test_client_java.BUILD, self.folder / "newest"
        junit = [
            it
            for it in usual.glob("dependency/*.jar")
            if re.match("junit|open-?test|apiguardian", it.name)
        ]
        example = [usual / "examples/classes"]
        example += [
            it
            for it in usual.glob("examples/dependency/*.jar")
            if re.match("opentelemetry|prometheus", it.name)
        ]
        for module, others in {".": [], "shedlock": [], "examples": example}.items():
            shutil.copytree(
                usual / module / "test-classes", build / module / "test-classes"
            )
            (build / module / "options").write_text(
                f"-cp {':'.join(map(str, [path, build / module / 'test-classes', *junit, *others]))}"
            )
        tests = unittest.defaultTestLoader.loadTestsFromModule(test_client_java)
        with mock.patch.object(test_client_java, "BUILD", build):
            self.assertTrue(unittest.TextTestRunner().run(tests).wasSuccessful())


class VirtualThreadTest(unittest.TestCase):
    def test_a_wait_does_not_pin_its_thread(self) -> None:
        environment = os.environ | {
            "TICKETLOCK_ENDPOINT": self.enterContext(Server()).grpc
        }
        run(
            "java",
            f"@{test_client_java.BUILD}/options",
            "VirtualThreads",
            env=environment,
            timeout_seconds=300,
        )
