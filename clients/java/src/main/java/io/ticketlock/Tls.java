package io.ticketlock;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.grpc.netty.NettySslContextChannelCredentials;
import io.grpc.netty.shaded.io.netty.handler.ssl.ApplicationProtocolConfig;
import io.grpc.netty.shaded.io.netty.handler.ssl.ClientAuth;
import io.grpc.netty.shaded.io.netty.handler.ssl.IdentityCipherSuiteFilter;
import io.grpc.netty.shaded.io.netty.handler.ssl.JdkSslContext;
import java.io.ByteArrayInputStream;
import java.io.File;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.function.Consumer;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/**
 * Loads the TLS configuration. Its exceptions omit their cause, because a library's error message
 * could quote a private key.
 */
final class Tls {
  private static final Pattern CERTIFICATE =
      Pattern.compile("-BEGIN [A-Z0-9 ]*CERTIFICATE-+([^-]+)");

  private static final String CERT_SETTING = "certificate (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)";

  /** The client certificate and its key. They are read together, because they have to match. */
  private record Identity(String chain, String key) {}

  /** Credentials from the application's {@link SSLContext}, or null. If set, no files are read. */
  private final ChannelCredentials own;

  private final String ca;
  private final String caSetting;
  private final Reloader<String> caFile;

  /** The CAs of the invitation, which replace the default ones. Empty if they do not apply. */
  private final List<Certificate> invitedCas;

  /** Null if no client certificate is configured. */
  private final Reloader<Identity> identityFiles;

  /**
   * The PEM text from which {@link #trusted} was built. Cached because parsing the system's CA
   * certificates is slow.
   */
  private String caPem;

  private TrustManager[] trusted;
  private ChannelCredentials credentials;

  /** The last warning logged, so that it is not logged again on every connection attempt. */
  private String warning = "";

  Tls(ClientOptions options, List<Certificate> invitedCas, Log log) {
    own = options.sslContext == null ? null : ownCredentials(options);
    ca = options.ca;
    this.invitedCas = ca.isEmpty() && options.isCaInherited ? invitedCas : List.of();
    caSetting = ca.isEmpty() ? "system CA certificates (SSL_CERT_FILE)" : "ca (TICKETLOCK_CA)";
    caFile = new Reloader<>(caSetting, this::readCa, log);
    String cert = options.cert;
    String key = options.certKey;
    identityFiles =
        cert.isEmpty() && key.isEmpty()
            ? null
            : new Reloader<>(CERT_SETTING, () -> readIdentity(cert, key), log);
  }

  ChannelCredentials credentials(String host, Consumer<String> log) {
    if (own != null) {
      return own;
    }
    ChannelCredentials usual = current(log);
    return host.contains("_") ? NameCheck.addTo((TlsChannelCredentials) usual, host) : usual;
  }

  private static ChannelCredentials ownCredentials(ClientOptions options) {
    if (!options.isCaInherited || !options.isCertInherited) {
      throw new IllegalArgumentException(
          "sslContext cannot be combined with ca or certificate; remove one of them");
    }
    SSLParameters defaults;
    try {
      defaults = options.sslContext.getDefaultSSLParameters();
    } catch (IllegalStateException | UnsupportedOperationException error) {
      throw new IllegalArgumentException("sslContext: not initialized; call its init() first");
    }
    ApplicationProtocolConfig alpn =
        new ApplicationProtocolConfig(
            ApplicationProtocolConfig.Protocol.ALPN,
            ApplicationProtocolConfig.SelectorFailureBehavior.NO_ADVERTISE,
            ApplicationProtocolConfig.SelectedListenerFailureBehavior.ACCEPT,
            "h2");
    return NettySslContextChannelCredentials.create(
        new JdkSslContext(
            options.sslContext,
            /* isClient= */ true,
            List.of(defaults.getCipherSuites()),
            IdentityCipherSuiteFilter.INSTANCE,
            alpn,
            ClientAuth.NONE,
            defaults.getProtocols(),
            /* startTls= */ false));
  }

  /**
   * Reloads the certificate files. If they are unusable, for example in the middle of a rotation,
   * keeps the previous credentials.
   */
  private ChannelCredentials current(Consumer<String> log) {
    try {
      credentials = load();
    } catch (IllegalArgumentException error) {
      if (credentials == null) {
        throw error;
      }
      warn(
          log,
          "failed to reload the TLS certificates; keeping the current ones: " + error.getMessage());
    }
    return credentials;
  }

  private ChannelCredentials load() {
    TlsChannelCredentials.Builder builder =
        TlsChannelCredentials.newBuilder().trustManager(trusted());
    return identityFiles == null ? builder.build() : withCertificate(builder);
  }

  private ChannelCredentials withCertificate(TlsChannelCredentials.Builder builder) {
    identityFiles.reload();
    Identity identity = identityFiles.contents();
    try {
      if (KeyPairs.match(stream(identity.chain()), stream(identity.key()))) {
        ChannelCredentials loaded =
            builder.keyManager(stream(identity.chain()), stream(identity.key())).build();
        // Validate the files: gRPC only parses them when it creates a channel builder. This opens
        // no connection.
        NettyChannelBuilder.forTarget("localhost", loaded);
        return loaded;
      }
    } catch (GeneralSecurityException | IOException | RuntimeException ignored) {
      // Fall through to the same error as for a key of another certificate.
    }
    throw new IllegalArgumentException(
        CERT_SETTING
            + ": empty or invalid content; expected a PEM certificate and its matching, unencrypted"
            + " private key in PKCS #8 format");
  }

  private static InputStream stream(String text) {
    return new ByteArrayInputStream(text.getBytes(StandardCharsets.UTF_8));
  }

  private static Identity readIdentity(String cert, String key) {
    return new Identity(
        CredentialFiles.readPem(cert, CERT_SETTING), CredentialFiles.readPem(key, CERT_SETTING));
  }

  private boolean usesDefaultCas() {
    return ca.isEmpty() && invitedCas.isEmpty();
  }

  private String readCa() {
    String file = usesDefaultCas() ? systemFile() : ca;
    return file.isEmpty() ? "" : CredentialFiles.readPem(file, caSetting);
  }

  private TrustManager[] trusted() {
    caFile.reload();
    String text = caFile.contents();
    if (!text.equals(caPem)) {
      trusted = parseCaCertificates(text);
      caPem = text;
    }
    return trusted;
  }

  private TrustManager[] parseCaCertificates(String text) {
    try {
      List<Certificate> certificates = new ArrayList<>(invitedCas);
      if (usesDefaultCas()) {
        certificates.addAll(
            List.of(((X509TrustManager) trustManagers(null)[0]).getAcceptedIssuers()));
      }
      Matcher found = CERTIFICATE.matcher(text);
      while (found.find()) {
        String base64 = found.group(1).replaceAll("[\\h\\v]", "");
        InputStream encoded = new ByteArrayInputStream(Base64.getDecoder().decode(base64));
        certificates.add(CertificateFactory.getInstance("X.509").generateCertificate(encoded));
      }
      KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (Certificate authority : certificates) {
        store.setCertificateEntry("authority" + store.size(), authority);
      }
      if (store.size() > 0) {
        return trustManagers(store);
      }
    } catch (GeneralSecurityException | IOException | IllegalArgumentException ignored) {
      // Fall through to the same error as for a file without certificates.
    }
    throw new IllegalArgumentException(
        caSetting + ": empty or invalid content; expected a PEM file with certificates");
  }

  private void warn(Consumer<String> log, String text) {
    if (!text.equals(warning)) {
      warning = text;
      log.accept(text);
    }
  }

  /**
   * Returns the path of the system's CA bundle: {@code SSL_CERT_FILE}, or the default for Debian
   * and Alpine, Red Hat, SUSE or macOS. Returns an empty string if there is none, or if the
   * application has configured its own trust store.
   */
  private static String systemFile() {
    if (System.getProperty("javax.net.ssl.trustStore") != null) {
      return "";
    }
    return Stream.of(
            ClientOptions.variable("SSL_CERT_FILE"),
            "/etc/ssl/certs/ca-certificates.crt",
            "/etc/pki/tls/certs/ca-bundle.crt",
            "/etc/ssl/ca-bundle.pem",
            "/etc/ssl/cert.pem")
        .filter(path -> new File(path).isFile())
        .findFirst()
        .orElse("");
  }

  private static TrustManager[] trustManagers(KeyStore store) throws GeneralSecurityException {
    TrustManagerFactory factory =
        TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return factory.getTrustManagers();
  }
}
