//go:build linux

// Goal: a token or PEM file is read completely, or rejected with its name and the cause.

package ticketlock

import (
	"crypto/x509"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"
)

func saveFile(t *testing.T, content string) string {
	file := filepath.Join(t.TempDir(), "file")
	must(0, os.WriteFile(file, []byte(content), 0o600))
	return file
}

func asUTF16(text string, bom unicode.BOMPolicy) string {
	return must(unicode.UTF16(unicode.LittleEndian, bom).NewEncoder().String(text))
}

func checkCause(t *testing.T, err error, file, cause string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), file) || !strings.Contains(err.Error(), cause) {
		t.Errorf("expected an error with %q and %q, got %v", file, cause, err)
	}
}

func TestBundleIsTrustedCompletelyOrRejected(t *testing.T) {
	t.Parallel()
	newPEM := func() string {
		cert, _, _ := newCertificate(t.TempDir())
		return string(must(os.ReadFile(cert)))
	}
	first, second := newPEM(), newPEM()
	lineStart := regexp.MustCompile(`(?m)^(.)`)
	for content, trusted := range map[string]string{
		"\ufeff" + first + "\ufeff" + second:                                  first + second,
		strings.ReplaceAll(first+second, "\n", "\r\n"):                        first + second,
		"# Z\xfcrich\n" + first + "# Z\xfc\n" + second:                        first + second,
		asUTF16(first, unicode.UseBOM) + asUTF16(second, unicode.UseBOM):      first + second,
		lineStart.ReplaceAllString(first, "# $1") + strings.TrimSpace(second): second,
	} {
		want := x509.NewCertPool()
		want.AppendCertsFromPEM([]byte(trusted))
		check(t, must(loadTLS(saveFile(t, content), "", "")).RootCAs.Equal(want), true)
	}

	lines := strings.SplitAfter(second, "\n")
	for content, cause := range map[string]string{
		first + strings.TrimSpace(first) + second:          "a line of its own",
		first + lineStart.ReplaceAllString(second, "  $1"): "without indentation",
		first + strings.ReplaceAll(second, "\n", "\r"):     "LF or CRLF",
		first + second[:200]:                               "truncated",
		first + strings.Replace(second, lines[3], "", 1):   "truncated",
		first + asUTF16(second, unicode.UseBOM):            notUTF8,
		asUTF16(first, unicode.IgnoreBOM):                  notUTF8,
	} {
		file := saveFile(t, content)
		checkCause(t, errorOf(loadTLS(file, "", "")), file, cause)
	}
}

func TestMalformedKeyIsExplained(t *testing.T) {
	t.Parallel()
	cert, key, _ := newCertificate(t.TempDir())
	file := saveFile(t, strings.ReplaceAll(string(must(os.ReadFile(key))), "\n", "\r"))
	checkCause(t, errorOf(loadTLS("", cert, file)), file, "LF or CRLF")
}

func TestTokenFileNeedsAKnownEncoding(t *testing.T) {
	for _, content := range []string{"\ufeffsecret\r\n", asUTF16("secret\r\n", unicode.UseBOM)} {
		check(t, must(readToken(saveFile(t, content))), "secret")
	}
	for _, content := range []string{asUTF16("secret", unicode.IgnoreBOM), "\xa0secret"} {
		file := saveFile(t, content)
		checkCause(t, errorOf(readToken(file)), file, notUTF8)
	}
}
