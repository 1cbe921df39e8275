package ticketlock

// This file reads token, PEM and variable files, which may be UTF-8, or UTF-16 with a byte order mark.

import (
	"bytes"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

const notUTF8 = "not UTF-8; save the file as UTF-8"

var (
	// Matches the lines with PEM markers, except for comments, in which other text comes first.
	markerLine = regexp.MustCompile(`(?m)(^|\r)[\s\p{Zs}"']*-----(BEGIN|END) [^\r\n]*`)
	blockStart = regexp.MustCompile(`-BEGIN [A-Z0-9 ]*(CERTIFICATE|PRIVATE KEY)-`)
)

// readText returns a file as UTF-8, with U+FFFD for invalid bytes. The error omits the path, because users sometimes put the secret itself
// where the path belongs.
func readText(file, setting string) ([]byte, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("%s: %w; expected the path of a readable file", setting, errors.Unwrap(err))
	}
	// These decoders replace invalid input instead of failing.
	text, _, _ := transform.Bytes(unicode.BOMOverride(unicode.UTF8.NewDecoder()), content)
	// Concatenated files can have a byte order mark each.
	return bytes.ReplaceAll(text, []byte("\ufeff"), nil), nil
}

// readPEM fails unless every certificate and key that is not commented out is intact. The standard library skips malformed ones without an
// error, which would silently drop a CA from a bundle. Comments may be in another encoding, such as Latin-1.
func readPEM(file, setting string) ([]byte, error) {
	text, err := readText(file, setting)
	if err != nil {
		return nil, err
	}
	// UTF-16 without a byte order mark decodes as UTF-8, but with a NUL for each ASCII character.
	if bytes.ContainsRune(text, 0) {
		return nil, fmt.Errorf("%s: %s: %s, in PEM format", setting, file, notUTF8)
	}

	markers := bytes.Join(markerLine.FindAll(text, -1), nil)
	if countBlocks(text) < len(blockStart.FindAll(markers, -1)) {
		const problem = "a certificate or key is truncated or malformed; each BEGIN and END marker needs a line of its own, without " +
			"indentation and ending in LF or CRLF, and certificates must start with BEGIN CERTIFICATE"
		return nil, fmt.Errorf("%s: %s: %s", setting, file, problem)
	}
	return text, nil
}

// countBlocks counts the private keys, and the certificates with complete DER. It does not parse them as X.509, because system bundles
// contain certificates that Go rejects, such as those with a negative serial number.
func countBlocks(text []byte) int {
	count := 0
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		_, err := asn1.Unmarshal(block.Bytes, &asn1.RawValue{})
		isCertificate := block.Type == "CERTIFICATE" && len(block.Headers) == 0 && err == nil
		if isCertificate || strings.HasSuffix(block.Type, "PRIVATE KEY") {
			count++
		}
	}
	return count
}
