package io.ticketlock;

import io.grpc.netty.shaded.io.netty.handler.ssl.SslContext;
import java.io.IOException;
import java.io.InputStream;
import java.security.GeneralSecurityException;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;

/**
 * Checks that a private key belongs to a certificate, which gRPC leaves to the handshake. Extends
 * {@link SslContext} only to read the files with the same parser as gRPC.
 */
abstract class KeyPairs extends SslContext {
  private KeyPairs() {}

  static boolean match(InputStream chain, InputStream key)
      throws GeneralSecurityException, IOException {
    PublicKey publicKey = toX509Certificates(chain)[0].getPublicKey();
    PrivateKey privateKey = toPrivateKey(key, null);
    String algorithm =
        switch (publicKey.getAlgorithm()) {
          case "RSA" -> "SHA256withRSA";
          case "EC" -> "SHA256withECDSA";
          default -> publicKey.getAlgorithm();
        };

    Signature signer = Signature.getInstance(algorithm);
    signer.initSign(privateKey);
    Signature verifier = Signature.getInstance(algorithm);
    verifier.initVerify(publicKey);
    return verifier.verify(signer.sign());
  }
}
