package io.ticketlock;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.file.Path;
import java.time.Duration;

/** The options of a {@link Client}. */
public final class ClientOptions {
    String owner = hostName() + "/" + ProcessHandle.current().pid();
    String token = variable("TICKETLOCK_TOKEN");
    String tokenFile = variable("TICKETLOCK_TOKEN_FILE");
    String ca = variable("TICKETLOCK_CA");
    String cert = variable("TICKETLOCK_CERT");
    String certKey = variable("TICKETLOCK_CERT_KEY");
    boolean isTokenFileInherited = true;
    boolean isCertInherited = true;
    Duration timeout = Duration.ofSeconds(30);

    /** The name that other users see. Default: host and process id. */
    public ClientOptions owner(String owner) {
        this.owner = owner;
        return this;
    }

    /** The token of this client, if the server requires one. Default: the variable TICKETLOCK_TOKEN. */
    public ClientOptions token(String token) {
        this.token = token;
        tokenFile = isTokenFileInherited ? "" : tokenFile;
        return this;
    }

    /** File with the token, which can be replaced while the client runs. Default: the variable TICKETLOCK_TOKEN_FILE. */
    public ClientOptions tokenFile(Path file) {
        token = "";
        tokenFile = file.toString();
        isTokenFileInherited = false;
        return this;
    }

    /** PEM files for servers that require a certificate. Default: the variables TICKETLOCK_CERT and TICKETLOCK_CERT_KEY. */
    public ClientOptions certificate(Path cert, Path key) {
        this.cert = cert.toString();
        certKey = key.toString();
        isCertInherited = false;
        return this;
    }

    /** PEM file with the authorities to trust. Default: the variable TICKETLOCK_CA, or those of the system and of Java. */
    public ClientOptions ca(Path ca) {
        this.ca = ca.toString();
        return this;
    }

    /**
     * The time without any server after which a waiting request fails with {@link UnavailableException}. A new request
     * fails after at most 5 s. Default: 30 s.
     */
    public ClientOptions timeout(Duration timeout) {
        this.timeout = timeout;
        return this;
    }

    /** Returns the value of a variable, which is empty if it is missing. */
    static String variable(String name) {
        return System.getenv().getOrDefault(name, "").strip();
    }

    /** A program can inherit variables that are meant for the command. It must not fail if it cannot use them. */
    static void ignoreIfInherited(IllegalArgumentException error, boolean isInherited) {
        if (!isInherited) {
            throw error;
        }
        System.getLogger("io.ticketlock").log(System.Logger.Level.WARNING, "a variable is ignored: " + error.getMessage());
    }

    /** The error does not contain the path, because people also put the secret itself where its path belongs. */
    static byte[] read(String file, String setting) {
        try (InputStream input = new FileInputStream(file)) {
            return input.readAllBytes();
        } catch (IOException error) {
            throw new IllegalArgumentException(setting + ": the file is missing or cannot be read; check its path and permissions");
        }
    }

    private static String hostName() {
        try {
            return InetAddress.getLocalHost().getHostName();
        } catch (UnknownHostException error) {
            return "unknown";
        }
    }
}
