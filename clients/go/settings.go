package ticketlock

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

var (
	// What editors and shells add to a token: byte order marks, spaces, quotes, and the name of the scheme.
	wrapping  = regexp.MustCompile(`(?i)^[\x{feff}\x{fffd}\s"']*(bearer\s[\s"']*)?|[\s"']+$`)
	printable = regexp.MustCompile(`^[ -~]*$`)
)

// settings contains the addresses and credentials of a client. Its errors name the setting, but never its value or a path, because
// people also put the secret itself where its path belongs.
type settings struct {
	// With commas between them.
	endpoints string
	hasToken  bool
	// Hooks.Headers is not empty.
	hasHeaders bool
	// Unlike fields, functions show nothing when they are logged. They can block.
	token      tokenSource
	headers    func() headers
	tls        func() (*tls.Config, error)
	lookUpHost func(ctx context.Context, host string) ([]string, error)
	// Reads the variables for proxies.
	getenv func(name string) string
}

// newSettings needs a context that ends when the client is closed.
func newSettings(ctx context.Context, options ClientOptions) (*settings, error) {
	s := &settings{lookUpHost: lookUpHost, getenv: os.Getenv}
	if err := s.setCredentials(ctx, options); err != nil {
		return nil, err
	}
	urls := splitEndpoints(orVariable(options.Endpoints, "TICKETLOCK_ENDPOINT"))
	if len(urls) == 0 {
		urls = []string{fallbackEndpoint()}
	}
	var endpoints []string
	seen := map[string]bool{}
	for _, text := range urls {
		endpoint, err := s.parse(text)
		if err == nil && isTLS(endpoint) {
			_, err = s.tls()
		}
		if err != nil {
			return nil, err
		} else if !seen[endpoint] {
			endpoints = append(endpoints, endpoint)
			seen[endpoint] = true
		}
	}
	s.endpoints = strings.Join(endpoints, ",")
	return s, nil
}

// lookUpHost reads net.DefaultResolver each time, because a program can replace it.
func lookUpHost(ctx context.Context, host string) ([]string, error) {
	return net.DefaultResolver.LookupHost(ctx, host)
}

func (s *settings) setCredentials(ctx context.Context, options ClientOptions) error {
	var hooks Hooks
	if options.Hooks != nil {
		hooks = *options.Hooks
	}
	if err := hooks.checkConflicts(options); err != nil {
		return err
	}
	if hooks.Token != nil {
		function := &tokenFunction{supply: hooks.Token, ctx: ctx, timeout: options.Timeout}
		s.token = function.get
		s.hasToken = true
	} else {
		read, err := newTokenReader(options.Token, options.TokenFile)
		if err != nil {
			return err
		}
		s.token = func(context.Context, time.Duration) accessToken { return accessToken{value: read()} }
		s.hasToken = read() != ""
	}
	if hooks.TLS != nil {
		s.tls = ownTLSSource(hooks.TLS)
	} else {
		s.tls = newTLSSource(options)
	}
	checked, err := newHeaders(hooks.Headers, s.hasToken)
	s.headers = func() headers { return checked }
	s.hasHeaders = len(hooks.Headers) > 0
	return err
}

// withHeaders returns the context for a call.
func (s *settings) withHeaders(ctx context.Context, token accessToken) context.Context {
	if token.value != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token.value)
	}
	return metadata.AppendToOutgoingContext(ctx, s.headers().pairs...)
}

func splitEndpoints(list string) []string { return strings.Fields(strings.ReplaceAll(list, ",", " ")) }

// parse checks that an address can be used, and returns it as SCHEME://HOST:PORT.
func (s *settings) parse(text string) (string, error) {
	if !strings.Contains(text, "://") {
		text = "http://" + text
	}
	endpoint, err := url.Parse(text)
	if err != nil || endpoint.Scheme != "http" && endpoint.Scheme != "https" || endpoint.Hostname() == "" || endpoint.Port() == "" {
		return "", fmt.Errorf("endpoint %q: expected http://HOST:PORT or https://HOST:PORT", text)
	}
	if host := endpoint.Hostname(); endpoint.Scheme == "http" && s.hasToken && host != "localhost" && !net.ParseIP(host).IsLoopback() {
		return "", fmt.Errorf("endpoint %q: the access token would be sent unencrypted; use https", text)
	}
	return endpoint.Scheme + "://" + endpoint.Host, nil
}

// newTLSSource returns a function that reads the files for a new connection. While they are being replaced, it returns the previous
// configuration.
func newTLSSource(options ClientOptions) func() (*tls.Config, error) {
	ca := absolute(orVariable(options.CA, "TICKETLOCK_CA"))
	cert := absolute(orVariable(options.Cert, "TICKETLOCK_CERT"))
	key := absolute(orVariable(options.CertKey, "TICKETLOCK_CERT_KEY"))
	var previous atomic.Pointer[tls.Config]
	var warned atomic.Bool
	return func() (*tls.Config, error) {
		config, err := loadTLS(ca, cert, key)
		if err == nil {
			previous.Store(config)
			warned.Store(false)
		} else if previous.Load() == nil {
			return nil, err
		} else if !warned.Swap(true) {
			log.Printf("ticketlock: failed to reload the TLS certificates; keeping the current ones: %v", err)
		}
		return previous.Load(), nil
	}
}

func loadTLS(caFile, certFile, keyFile string) (*tls.Config, error) {
	config := &tls.Config{}
	if caFile != "" {
		content, err := readPEM(caFile, "CA (TICKETLOCK_CA)")
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(content) {
			return nil, errors.New("CA (TICKETLOCK_CA): invalid content; expected a PEM file with certificates")
		}
	}
	if certFile == "" && keyFile == "" {
		return config, nil
	}
	const setting = "Cert and CertKey (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)"
	cert, err := readPEM(certFile, setting)
	if err != nil {
		return nil, err
	}
	key, err := readPEM(keyFile, setting)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return nil, errors.New(setting + ": invalid content; expected a PEM certificate and its unencrypted private key")
	}
	config.Certificates = []tls.Certificate{pair}
	return config, nil
}

// tokenSource returns the current token. If that takes longer than the patience or the context, it can return the previous one.
type tokenSource func(ctx context.Context, patience time.Duration) accessToken

type accessToken struct {
	// It is empty if there is no token.
	value string
	// Why Hooks.Token has not supplied the current token. The value is then the previous one.
	problem error
}

// explain makes the refusal of an outdated token a transient error, because the next attempt can have a valid one.
func (t accessToken) explain(cause error) error {
	if t.problem == nil || status.Code(cause) != codes.Unauthenticated {
		return cause
	}
	return fmt.Errorf("%w, and the server rejected the previous token", t.problem)
}

// newTokenReader returns a function for the token of the options or the variables.
func newTokenReader(token, file string) (func() string, error) {
	if token == "" && file == "" {
		token = orVariable("", "TICKETLOCK_TOKEN")
		file = orVariable("", "TICKETLOCK_TOKEN_FILE")
	}
	token, err := cleanToken(token, "Token (TICKETLOCK_TOKEN)")
	if err != nil || token != "" || file == "" {
		return func() string { return token }, err
	}
	file = absolute(file)
	token, err = readToken(file)
	var current atomic.Pointer[string]
	current.Store(&token)
	return func() string {
		// An error means that the file is being replaced.
		if token, err := readToken(file); err == nil {
			current.Store(&token)
		}
		return *current.Load()
	}, err
}

func readToken(file string) (string, error) {
	const setting = "TokenFile (TICKETLOCK_TOKEN_FILE)"
	content, err := readFile(file, setting)
	if err != nil {
		return "", err
	}
	token, err := cleanToken(string(content), setting)
	if err == nil && token == "" {
		err = errors.New(setting + ": the file is empty; use the client.token that `ticketlock join` writes")
	}
	return token, err
}

func cleanToken(text, setting string) (string, error) {
	// Tokens are ASCII, so UTF-16 only adds a byte order mark and zeros.
	token := wrapping.ReplaceAllString(strings.ReplaceAll(text, "\x00", ""), "")
	if !printable.MatchString(token) {
		const problem = ": the access token contains line breaks or invalid characters; use the token that `ticketlock join` saves"
		return "", errors.New(setting + problem)
	}
	return token, nil
}

// readPEM removes the byte order mark that some editors add, because it would hide the first block.
func readPEM(file, setting string) ([]byte, error) {
	content, err := readFile(file, setting)
	return bytes.TrimPrefix(content, []byte("\ufeff")), err
}

func readFile(file, setting string) ([]byte, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("%s: %w; expected the path of a readable file", setting, errors.Unwrap(err))
	}
	return content, nil
}

// absolute keeps a path valid if the program changes its working directory. Unlike filepath.Abs, it keeps the meaning of ".." after a
// symbolic link.
func absolute(file string) string {
	directory, err := os.Getwd()
	if err != nil || file == "" || os.IsPathSeparator(file[0]) || filepath.VolumeName(file) != "" {
		return file
	}
	return directory + string(filepath.Separator) + file
}

func orVariable(value, name string) string {
	if value != "" {
		return value
	}
	return strings.TrimSpace(os.Getenv(name))
}
