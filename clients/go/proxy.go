package ticketlock

// This file decides from the environment whether an endpoint is reached through an HTTP proxy. dial.go opens the connection.

import (
	"errors"
	"net"
	"net/url"
	"strings"
	"unicode"

	"golang.org/x/net/http/httpproxy"
	"golang.org/x/net/idna"
)

// proxy is the HTTP proxy for an endpoint.
type proxy struct {
	// HOST:PORT.
	address string
	login   *url.Userinfo
	// Set instead of the address if the variable is invalid.
	problem error
	// The client also tries the direct way.
	optional bool
	// The endpoint is an exception, so the client begins with the direct way.
	isSecond bool
}

// findProxy returns nil if HOST:PORT is only reached directly.
//
// The variables that net/http reads have priority. Their proxy is mandatory if both net/http and the common rules for exceptions choose
// it, and optional if only one of them does. The other variables are often set for other programs, so their proxy is always optional.
func findProxy(authority string, getenv func(string) string) *proxy {
	variable := firstSet(getenv, "HTTPS_PROXY", "https_proxy")
	exceptions := firstSet(getenv, "NO_PROXY", "no_proxy", "no_grpc_proxy")
	standard := variable != ""
	if !standard {
		variable = firstSet(getenv, "grpc_proxy", "http_proxy")
		exceptions = firstSet(getenv, "no_grpc_proxy", "no_proxy", "NO_PROXY")
	}
	if variable == "" || isLoopback(authority) {
		return nil
	}
	excepted := isException(authority, getenv(exceptions))
	usedByNetHTTP := standard && isProxiedByNetHTTP(authority, getenv)
	if excepted && !usedByNetHTTP {
		return nil
	}
	found := &proxy{optional: excepted || !usedByNetHTTP, isSecond: excepted}
	parsed := parseProxy(getenv(variable))
	// In the standard variables, any scheme means http.
	if parsed == nil || !standard && parsed.Scheme != "http" {
		// The value can contain a password.
		found.problem = errors.New(variable + ": invalid URL; expected http://[USER:PASSWORD@]HOST[:PORT]")
		return found
	}
	port := parsed.Port()
	if port == "" {
		port = "80"
	}
	found.address = net.JoinHostPort(parsed.Hostname(), port)
	found.login = parsed.User
	return found
}

// firstSet returns the name of the first variable that is not empty, or "".
func firstSet(getenv func(string) string, names ...string) string {
	for _, name := range names {
		if getenv(name) != "" {
			return name
		}
	}
	return ""
}

// parseProxy returns nil for an invalid value.
func parseProxy(value string) *url.URL {
	if !strings.Contains(value, "://") {
		value = "http://" + value
	}
	parsed, err := url.Parse(value)
	if err != nil || parsed.Hostname() == "" {
		return nil
	}
	// If a password contains an unencoded "/", "?" or "#", a part of it would become the address, and appear in errors.
	if strings.Contains(parsed.Path+parsed.RawQuery+parsed.Fragment, "@") {
		return nil
	}
	return parsed
}

func isProxiedByNetHTTP(authority string, getenv func(string) string) bool {
	config := httpproxy.Config{
		HTTPSProxy: getenv(firstSet(getenv, "HTTPS_PROXY", "https_proxy")),
		NoProxy:    getenv(firstSet(getenv, "NO_PROXY", "no_proxy")),
	}
	chosen, err := config.ProxyFunc()(&url.URL{Scheme: "https", Host: authority})
	return err == nil && chosen != nil
}

func isLoopback(authority string) bool {
	host, _ := splitPort(authority)
	host = canonicalName(host)
	return host == "localhost" || parseAddress(host).IsLoopback()
}

// isException returns true if HOST:PORT matches an entry of the list.
func isException(authority, list string) bool {
	host, port := splitPort(authority)
	host = canonicalName(host)
	isSeparator := func(char rune) bool { return char == ',' || unicode.IsSpace(char) }
	for _, entry := range strings.FieldsFunc(list, isSeparator) {
		pattern, onlyPort := splitPort(entry)
		if (onlyPort == "" || onlyPort == port) && matchesHost(pattern, host) {
			return true
		}
	}
	return false
}

func matchesHost(pattern, host string) bool {
	if pattern == "*" {
		return true
	}
	if address := parseAddress(host); address != nil {
		if _, network, err := net.ParseCIDR(pattern); err == nil {
			return network.Contains(address)
		}
		return address.Equal(parseAddress(canonicalName(pattern)))
	}
	domain := strings.TrimPrefix(pattern, "*.")
	domain = canonicalName(strings.TrimPrefix(domain, "."))
	return host == domain || strings.HasSuffix(host, "."+domain)
}

// splitPort returns an empty port if there is none, and the host without brackets.
func splitPort(text string) (host, port string) {
	if host, port, err := net.SplitHostPort(text); err == nil {
		return host, port
	}
	return strings.NewReplacer("[", "", "]", "").Replace(text), ""
}

// parseAddress returns nil for a name. It ignores the zone of an IPv6 address.
func parseAddress(host string) net.IP {
	address, _, _ := strings.Cut(host, "%")
	return net.ParseIP(address)
}

func canonicalName(name string) string {
	name = strings.ToLower(strings.TrimSuffix(name, "."))
	if ascii, err := idna.ToASCII(name); err == nil {
		return ascii
	}
	return name
}
