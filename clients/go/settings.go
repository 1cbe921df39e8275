package ticketlock

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

var (
	// What editors and shells add to a token: byte order marks, spaces, quotes, and the name of the scheme.
	wrapping  = regexp.MustCompile(`(?i)^[\x{feff}\x{fffd}\s"']*(bearer\s[\s"']*)?|[\s"']+$`)
	printable = regexp.MustCompile(`^[ -~]*$`)
)

// settings contains the addresses and credentials of a client. Its errors name the setting, but never its value or a path, because
// people also put the secret itself where its path belongs.
type settings struct {
	endpoints []string
	// Unlike fields, functions show nothing when they are logged.
	token tokenSource
	tls   func() (*tls.Config, error)
}

func newSettings(options ClientOptions) (*settings, error) {
	token, err := newTokenSource(options.Token, options.TokenFile)
	if err != nil {
		return nil, err
	}
	config, tlsError := loadTLS(options)
	s := &settings{token: token, tls: func() (*tls.Config, error) { return config, tlsError }}
	urls := strings.Fields(strings.ReplaceAll(orVariable(options.Endpoints, "TICKETLOCK_ENDPOINT"), ",", " "))
	if len(urls) == 0 {
		urls = []string{"http://127.0.0.1:8476"}
	}
	for _, text := range urls {
		endpoint, err := s.parse(text)
		if err != nil {
			return nil, err
		}
		s.endpoints = append(s.endpoints, endpoint)
	}
	return s, nil
}

// parse checks that an address can be used, and returns it as SCHEME://HOST:PORT.
func (s *settings) parse(text string) (string, error) {
	if !strings.Contains(text, "://") {
		text = "http://" + text
	}
	endpoint, err := url.Parse(text)
	if err != nil || endpoint.Scheme != "http" && endpoint.Scheme != "https" || endpoint.Hostname() == "" || endpoint.Port() == "" {
		return "", fmt.Errorf("endpoint %q: expected http://HOST:PORT or https://HOST:PORT", text)
	}
	if host := endpoint.Hostname(); endpoint.Scheme == "https" {
		_, err = s.tls()
	} else if s.token() != "" && host != "localhost" && !net.ParseIP(host).IsLoopback() {
		err = fmt.Errorf("endpoint %q: the token would be sent without encryption; use https", text)
	}
	return endpoint.Scheme + "://" + endpoint.Host, err
}

// dial connects to an address that parse has accepted.
func (s *settings) dial(endpoint string, option grpc.DialOption) (*grpc.ClientConn, error) {
	scheme, address, _ := strings.Cut(endpoint, "://")
	security := grpc.WithInsecure()
	if scheme == "https" {
		config, _ := s.tls()
		security = grpc.WithTransportCredentials(credentials.NewTLS(config))
	}
	return grpc.Dial(address, security, grpc.WithPerRPCCredentials(s.token), option)
}

func loadTLS(options ClientOptions) (*tls.Config, error) {
	config := &tls.Config{}
	if file := orVariable(options.CA, "TICKETLOCK_CA"); file != "" {
		content, err := readFile(file, "CA (TICKETLOCK_CA)")
		if err != nil {
			return nil, err
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(content) {
			return nil, errors.New("CA (TICKETLOCK_CA): invalid content; expected a PEM file with certificates")
		}
	}
	certFile, keyFile := orVariable(options.Cert, "TICKETLOCK_CERT"), orVariable(options.CertKey, "TICKETLOCK_CERT_KEY")
	if certFile == "" && keyFile == "" {
		return config, nil
	}
	const setting = "Cert and CertKey (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)"
	cert, err := readFile(certFile, setting)
	if err != nil {
		return nil, err
	}
	key, err := readFile(keyFile, setting)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return nil, errors.New(setting + ": invalid content; expected PEM files of a certificate and its unencrypted key")
	}
	config.Certificates = []tls.Certificate{pair}
	return config, nil
}

// tokenSource returns the current token, which is empty if there is none.
type tokenSource func() string

func newTokenSource(token, file string) (tokenSource, error) {
	if token == "" && file == "" {
		token, file = orVariable("", "TICKETLOCK_TOKEN"), orVariable("", "TICKETLOCK_TOKEN_FILE")
	}
	token, err := cleanToken(token, "Token (TICKETLOCK_TOKEN)")
	if err != nil || token != "" || file == "" {
		return func() string { return token }, err
	}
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

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (s tokenSource) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if token := s(); token != "" {
		return map[string]string{"authorization": "Bearer " + token}, nil
	}
	return nil, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials. Only loopback addresses get a token without TLS: see parse.
func (tokenSource) RequireTransportSecurity() bool { return false }

func readToken(file string) (string, error) {
	const setting = "TokenFile (TICKETLOCK_TOKEN_FILE)"
	content, err := readFile(file, setting)
	if err != nil {
		return "", err
	}
	token, err := cleanToken(string(content), setting)
	if err == nil && token == "" {
		err = errors.New(setting + ": the file is empty; write the output of `ticketlock new-token` to it")
	}
	return token, err
}

func cleanToken(text, setting string) (string, error) {
	// Tokens are ASCII, so UTF-16 only adds a byte order mark and zeros.
	token := wrapping.ReplaceAllString(strings.ReplaceAll(text, "\x00", ""), "")
	if !printable.MatchString(token) {
		return "", errors.New(setting + ": the token has several lines or invalid characters; use the output of `ticketlock new-token`")
	}
	return token, nil
}

func readFile(file, setting string) ([]byte, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("%s: %w; expected the path of a readable file", setting, errors.Unwrap(err))
	}
	return content, nil
}

func orVariable(value, name string) string {
	if value != "" {
		return value
	}
	return strings.TrimSpace(os.Getenv(name))
}
