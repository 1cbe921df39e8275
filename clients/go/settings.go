package ticketlock

import (
	"bytes"
	"cmp"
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
	// Matches what editors and shells add around a token: byte order marks, whitespace, quotes and a "Bearer" prefix.
	wrapping  = regexp.MustCompile(`(?i)^[\x{feff}\s"']*(bearer\s[\s"']*)?|[\s"']+$`)
	printable = regexp.MustCompile(`^[ -~]*$`)
)

// settings holds a client's endpoints and credentials. Errors about credentials name the setting, but never its value, nor a path that
// cannot be read, because users sometimes put the secret itself where the path belongs.
type settings struct {
	// A comma-separated list.
	endpoints string
	hasToken  bool
	// Hooks.Headers is not empty.
	hasHeaders bool
	// These are functions so that logging the struct does not reveal secrets. They can block.
	token      tokenSource
	headers    func() headers
	tls        func() (*tls.Config, error)
	lookUpHost func(ctx context.Context, host string) ([]string, error)
	// Reads the proxy environment variables.
	getenv func(name string) string
}

// newSettings builds the settings from the options and the environment. ctx must be cancelled when the client is closed.
func newSettings(ctx context.Context, options ClientOptions) (*settings, error) {
	s := &settings{lookUpHost: lookUpHost, getenv: os.Getenv}
	urls, invited, err := chooseEndpoints(options)
	if err != nil {
		return nil, err
	}
	if err := s.setCredentials(ctx, options, invited); err != nil {
		return nil, err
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

// chooseEndpoints returns the client's URLs, and the invitation that applies to them.
func chooseEndpoints(options ClientOptions) ([]string, invitation, error) {
	urls := splitEndpoints(options.Endpoints)
	if len(urls) == 0 {
		urls = splitEndpoints(os.Getenv("TICKETLOCK_ENDPOINT"))
	}
	invited, err := readInvitation(urls)
	if err != nil || len(urls) > 0 {
		return urls, invited, err
	}
	if len(invited.endpoints) > 0 {
		return invited.endpoints, invited, nil
	}
	urls, err = fallbackEndpoints()
	return urls, invitation{}, err
}

// lookUpHost reads net.DefaultResolver on every call, because the application can replace it.
func lookUpHost(ctx context.Context, host string) ([]string, error) {
	return net.DefaultResolver.LookupHost(ctx, host)
}

func (s *settings) setCredentials(ctx context.Context, options ClientOptions, invited invitation) error {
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
		if read() == "" && !hooks.hasAuthorization() {
			read = func() string { return invited.token }
		}
		s.token = func(context.Context, time.Duration) accessToken { return accessToken{value: read()} }
		s.hasToken = read() != ""
	}
	if hooks.TLS != nil {
		s.tls = ownTLSSource(hooks.TLS)
	} else {
		s.tls = newTLSSource(options, invited.authorities)
	}
	checked, err := newHeaders(hooks.Headers, s.hasToken)
	s.headers = func() headers { return checked }
	s.hasHeaders = len(hooks.Headers) > 0
	return err
}

// withHeaders returns ctx with the access token and the application's headers attached as gRPC metadata.
func (s *settings) withHeaders(ctx context.Context, token accessToken) context.Context {
	if token.value != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token.value)
	}
	return metadata.AppendToOutgoingContext(ctx, s.headers().pairs...)
}

func splitEndpoints(list string) []string { return strings.Fields(strings.ReplaceAll(list, ",", " ")) }

// parse validates an endpoint and returns it as SCHEME://HOST:PORT.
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

// newTLSSource returns a function that loads the TLS files for each new connection. If loading fails, for example while the files are being
// rotated, the function returns the previous configuration if there is one. invitedCAs apply if no CA file is set.
func newTLSSource(options ClientOptions, invitedCAs *x509.CertPool) func() (*tls.Config, error) {
	ca := absolute(orVariable(options.CA, "TICKETLOCK_CA"))
	cert := absolute(orVariable(options.Cert, "TICKETLOCK_CERT"))
	key := absolute(orVariable(options.CertKey, "TICKETLOCK_CERT_KEY"))
	var previous atomic.Pointer[tls.Config]
	var warned atomic.Bool
	return func() (*tls.Config, error) {
		config, err := loadTLS(ca, cert, key)
		if err == nil {
			config.RootCAs = cmp.Or(config.RootCAs, invitedCAs)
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
			return nil, errors.New("CA (TICKETLOCK_CA): empty or invalid content; expected a PEM file with certificates")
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
		return nil, errors.New(setting + ": empty or invalid content; expected a PEM certificate and its matching, unencrypted private key")
	}
	config.Certificates = []tls.Certificate{pair}
	return config, nil
}

// tokenSource returns the current access token. If fetching it takes longer than maxWait or ctx is done first, it may return the previous
// token.
type tokenSource func(ctx context.Context, maxWait time.Duration) accessToken

type accessToken struct {
	// Empty if there is no token.
	value string
	// Why Hooks.Token failed to supply a current token, or nil. If set, value is the previous token.
	problem error
}

// explain turns the server's rejection of a stale token into a transient error, because the next attempt may have a valid token.
func (t accessToken) explain(cause error) error {
	if t.problem == nil || status.Code(cause) != codes.Unauthenticated {
		return cause
	}
	return fmt.Errorf("%w, and the server rejected the previous token", t.problem)
}

// newTokenReader returns a function that supplies the access token from the options or, if they are empty, from the environment. The
// function rereads a token file on every call.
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
		// On an error, assume that the file is being rotated and keep the previous token.
		if token, err := readToken(file); err == nil {
			current.Store(&token)
		}
		return *current.Load()
	}, err
}

func readToken(file string) (string, error) {
	const setting = "TokenFile (TICKETLOCK_TOKEN_FILE)"
	content, err := readText(file, setting)
	if err != nil {
		return "", err
	}
	if bytes.ContainsAny(content, "\x00\ufffd") {
		return "", fmt.Errorf("%s: %s: %s", setting, file, notUTF8)
	}
	token, err := cleanToken(string(content), setting)
	if err == nil && token == "" {
		err = errors.New(setting + ": the file is empty; use the client.token that `ticketlock join` writes")
	}
	return token, err
}

func cleanToken(text, setting string) (string, error) {
	token := wrapping.ReplaceAllString(text, "")
	if !printable.MatchString(token) {
		const problem = ": the access token contains line breaks or invalid characters; use the token that `ticketlock join` saves"
		return "", errors.New(setting + problem)
	}
	return token, nil
}

// absolute makes a path absolute, so that it stays valid if the application changes its working directory. Unlike filepath.Abs, it
// preserves the meaning of ".." after a symbolic link.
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
