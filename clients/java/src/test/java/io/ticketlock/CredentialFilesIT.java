package io.ticketlock;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_16;
import static java.nio.charset.StandardCharsets.UTF_16LE;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.charset.Charset;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: a client uses exactly the credentials in its files, or names the file and the problem. */
class CredentialFilesIT extends WithServers {
  private String other;
  private String cert;
  private String endpoint;
  private Path file;

  @BeforeEach
  void startServer() throws Exception {
    newCertificate();
    other = Files.readString(folder.resolve("cert"));
    newCertificate();
    cert = Files.readString(folder.resolve("cert"));
    endpoint = "https://" + serve("--tls-cert cert --tls-key key --tls-client-ca cert").address();
    file = folder.resolve("file");
  }

  @Test
  void aCommentedOutCaIsNotTrusted() throws Exception {
    for (String disabled : List.of(commentOut(cert), "#" + cert, "// " + cert.replace("\n", " "))) {
      Files.writeString(file, other + disabled);
      Client client = connect(endpoint, options().ca(file).timeout(Duration.ZERO));
      String message = assertThrows(UnavailableException.class, () -> client.get("k")).getMessage();
      assertTrue(message.contains("TICKETLOCK_CA"), message);
    }
    Files.writeString(file, cert.replaceAll("(?m)^(?=[^-])", "# "));
    assertRejected(options().ca(file), "expected a PEM file");
  }

  @Test
  void aCommentedOutClientCertificateIsSkipped() throws Exception {
    Files.writeString(file, commentOut(other) + cert);
    assertLocks(options().certificate(file, folder.resolve("key")));
  }

  @Test
  void spacesAtTheEndsOfLinesAreIgnored() throws Exception {
    Files.writeString(file, (cert + Files.readString(folder.resolve("key"))).replace("\n", " \n"));
    assertLocks(options().ca(file).certificate(file, file));
  }

  @Test
  void aKeyMustMatchItsCertificate() throws Exception {
    Files.writeString(file, other);
    assertRejected(options().certificate(file, folder.resolve("key")), "its matching");

    run("openssl req -x509 -newkey rsa:2048 -nodes -keyout rsa -out file -subj /CN=a".split(" "));
    assertRejected(options().certificate(file, folder.resolve("key")), "its matching");
    connect(endpoint, options().certificate(file, folder.resolve("rsa")));
  }

  @Test
  void bothCertificatesOfABundleAreTrusted() throws Exception {
    for (String format : List.of("\ufeff%s\n\ufeff%s", "%s%s", "%s\r\n%s\r\n")) {
      Files.writeString(file, format.formatted(other.strip(), cert.strip()));
      assertLocks(options().ca(file));
      Files.writeString(file, format.formatted(cert.strip(), other.strip()));
      assertLocks(options().ca(file));
    }
    Files.writeString(file, "# Z\u00fcrich\n" + cert, ISO_8859_1);
    assertLocks(options().ca(file));
  }

  @Test
  void utf16IsRejectedWithTheNameOfTheFile() throws Exception {
    String problem = file + ": not UTF-8; save the file as UTF-8";
    for (Charset encoding : List.of(UTF_16, UTF_16LE)) {
      Files.writeString(file, cert + Files.readString(folder.resolve("key")), encoding);
      assertRejected(options().ca(file), problem);
      assertRejected(options().certificate(file, folder.resolve("key")), problem);
      assertRejected(options().certificate(folder.resolve("cert"), file), problem);
      Files.writeString(file, "secret", encoding);
      assertRejected(options().tokenFile(file), problem);
    }
  }

  private static String commentOut(String text) {
    return text.replaceAll("(?m)^", "# ");
  }

  private ClientOptions options() {
    Path own = folder.resolve("cert");
    return new ClientOptions().ca(own).certificate(own, folder.resolve("key"));
  }

  private void assertLocks(ClientOptions options) throws InterruptedException {
    assertTrue(connect(endpoint, options).lock("k").release());
  }

  private void assertRejected(ClientOptions options, String problem) {
    String message =
        assertThrows(IllegalArgumentException.class, () -> connect(endpoint, options)).getMessage();
    assertTrue(message.contains(problem), message);
  }
}
