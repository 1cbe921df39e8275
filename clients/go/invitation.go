package ticketlock

// This file reads the invitation in TICKETLOCK_INVITATION, whose format crates/input/src/invitation.rs defines. An invitation is a secret,
// so no error quotes it.

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
)

const (
	invitationVariable = "TICKETLOCK_INVITATION"
	invitationStart    = "tli1_"
)

var (
	// Matches what line wrapping and quoting add to an invitation.
	notInvitation     = regexp.MustCompile(`[^\w.-]`)
	invitationVersion = regexp.MustCompile(`^tli\d+_`)
	invitationParts   = regexp.MustCompile(`^([^.]*)\.(.{8})(.*)`)
	invitedEndpoint   = regexp.MustCompile(`^https://[\w.:\[\]-]+$`)
	invitedToken      = regexp.MustCompile(`^[!-~]+$`)
	finalPort         = regexp.MustCompile(`:\d+$`)

	errDamagedInvitation = errors.New("the invitation is truncated or corrupt; copy the whole line again")
)

// invitation supplies the settings that neither an option nor another variable sets. The zero value supplies none.
type invitation struct {
	endpoints []string
	token     string
	// Nil if the system CAs apply.
	authorities *x509.CertPool
}

// readInvitation returns the invitation in the environment if it lists all of the application's own endpoints, so that no other server
// receives its token. A malformed invitation lists none, and is an error only if it has to supply them.
func readInvitation(endpoints []string) (invitation, error) {
	text := os.Getenv(invitationVariable)
	if strings.TrimSpace(strings.TrimPrefix(text, "\ufeff")) == "" {
		return invitation{}, nil
	}
	invited, err := parseInvitation(text)
	if err != nil && len(endpoints) == 0 {
		return invitation{}, fmt.Errorf("%s: %w", invitationVariable, err)
	}
	for _, url := range endpoints {
		if !slices.Contains(invited.endpoints, withPort(url)) {
			return invitation{}, nil
		}
	}
	return invited, nil
}

// parseInvitation finds the invitation in a text, which may be wrapped or quoted.
func parseInvitation(text string) (invitation, error) {
	line := notInvitation.ReplaceAllString(text, "")
	_, rest, hasStart := strings.Cut(line, invitationStart)
	if !hasStart && invitationVersion.MatchString(line) {
		return invitation{}, errors.New("the invitation uses a newer format; upgrade this library")
	}
	if !hasStart {
		return invitation{}, fmt.Errorf("the invitation does not start with %s; use the whole line printed by `ticketlock invite`", invitationStart)
	}

	parts := invitationParts.FindStringSubmatch(rest)
	if parts == nil {
		return invitation{}, errDamagedInvitation
	}
	content, checksum, rest := parts[1], parts[2], parts[3]
	hash := sha256.Sum256([]byte(content))
	if !strings.HasPrefix(hex.EncodeToString(hash[:]), checksum) {
		return invitation{}, errDamagedInvitation
	}
	if strings.Contains(rest, invitationStart) {
		return invitation{}, errors.New("found multiple invitations; use only one")
	}
	return decodeInvitation(content)
}

func decodeInvitation(content string) (invitation, error) {
	var fields struct {
		Endpoints   []string
		Token       string
		Authorities [][]byte
	}
	text, err := base64.RawURLEncoding.DecodeString(content)
	if err != nil || json.Unmarshal(text, &fields) != nil || len(fields.Endpoints) == 0 || !invitedToken.MatchString(fields.Token) {
		return invitation{}, errDamagedInvitation
	}

	invited := invitation{token: fields.Token}
	for _, url := range fields.Endpoints {
		if !invitedEndpoint.MatchString(url) {
			return invitation{}, errDamagedInvitation
		}
		invited.endpoints = append(invited.endpoints, withPort(url))
	}

	if len(fields.Authorities) > 0 {
		invited.authorities = x509.NewCertPool()
	}
	for _, der := range fields.Authorities {
		certificate, err := x509.ParseCertificate(der)
		if err != nil {
			return invitation{}, errDamagedInvitation
		}
		invited.authorities.AddCert(certificate)
	}
	return invited, nil
}

// withPort drops a URL's final slash, and adds the port that an invitation may omit.
func withPort(url string) string {
	url = strings.TrimRight(url, "/")
	if finalPort.MatchString(url) {
		return url
	}
	return url + ":443"
}
