package io.ticketlock;

import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.TlsChannelCredentials;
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
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/** The files for encrypted connections. Errors have no cause, because the text of a library could quote a key. */
record Tls(String ca, String cert, String certKey, boolean isCertInherited) {
    private static final Pattern CERTIFICATE = Pattern.compile("-BEGIN [A-Z0-9 ]*CERTIFICATE-+([^-]+)");

    ChannelCredentials load() {
        TlsChannelCredentials.Builder builder = TlsChannelCredentials.newBuilder().trustManager(trusted());
        ChannelCredentials anonymous = builder.build();
        try {
            return cert.isEmpty() && certKey.isEmpty() ? anonymous : withCertificate(builder);
        } catch (IllegalArgumentException error) {
            ClientOptions.ignoreIfInherited(error, isCertInherited);
            return anonymous;
        }
    }

    private ChannelCredentials withCertificate(TlsChannelCredentials.Builder builder) {
        String setting = "certificate (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)";
        InputStream chain = new ByteArrayInputStream(ClientOptions.read(cert, setting));
        InputStream key = new ByteArrayInputStream(ClientOptions.read(certKey, setting));
        try {
            ChannelCredentials credentials = builder.keyManager(chain, key).build();
            // The library only parses the files here. This opens no connection.
            Grpc.newChannelBuilder("localhost", credentials);
            return credentials;
        } catch (IOException | RuntimeException error) {
            throw new IllegalArgumentException(
                    setting + ": invalid content; expected PEM files of a certificate and its unencrypted key in PKCS #8");
        }
    }

    private TrustManager[] trusted() {
        String setting = ca.isEmpty() ? "authorities of the system (SSL_CERT_FILE)" : "ca (TICKETLOCK_CA)";
        String file = ca.isEmpty() ? systemFile() : ca;
        String text = file.isEmpty() ? "" : new String(ClientOptions.read(file, setting), StandardCharsets.ISO_8859_1);
        try {
            List<Certificate> authorities = new ArrayList<>();
            if (ca.isEmpty()) {
                authorities.addAll(List.of(((X509TrustManager) trustManagers(null)[0]).getAcceptedIssuers()));
            }
            for (Matcher found = CERTIFICATE.matcher(text); found.find(); ) {
                InputStream encoded = new ByteArrayInputStream(Base64.getMimeDecoder().decode(found.group(1)));
                authorities.add(CertificateFactory.getInstance("X.509").generateCertificate(encoded));
            }
            KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
            store.load(null, null);
            for (Certificate authority : authorities) {
                store.setCertificateEntry("authority" + store.size(), authority);
            }
            if (store.size() > 0) {
                return trustManagers(store);
            }
        } catch (GeneralSecurityException | IOException | IllegalArgumentException error) {
            // Reported like a file without certificates.
        }
        throw new IllegalArgumentException(setting + ": invalid content; expected a PEM file with certificates");
    }

    /** Finds the authorities of Debian and Alpine, Red Hat, SUSE, or macOS, unless the application has chosen its own. */
    private static String systemFile() {
        if (System.getProperty("javax.net.ssl.trustStore") != null) {
            return "";
        }
        return Stream.of(ClientOptions.variable("SSL_CERT_FILE"), "/etc/ssl/certs/ca-certificates.crt",
                        "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem", "/etc/ssl/cert.pem")
                .filter(path -> new File(path).isFile())
                .findFirst()
                .orElse("");
    }

    private static TrustManager[] trustManagers(KeyStore store) throws GeneralSecurityException {
        TrustManagerFactory factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        return factory.getTrustManagers();
    }
}
