package ticketlock

// This file reads some facts from the incoming frames of HTTP/2, because gRPC does not report them.

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"sync/atomic"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/credentials"
)

// The layout of frames, from RFC 9113.
const (
	frameHeaderBytes = 9
	settingBytes     = 6
	goAwayBytes      = 8
	// Bound: the rest of a longer frame is not examined.
	framePrefixBytes = 512
)

// peer is what the server or proxy has said on the sockets of a link.
type peer struct {
	// The client has completed a handshake with it. Without TLS, that step is empty.
	hasHandshake atomic.Bool
	// It has sent its settings, so it speaks HTTP/2.
	hasSettings atomic.Bool
	// A socket can only have one stream at a time.
	allowsOneStream atomic.Bool
	// The code and text of the latest GOAWAY that had an error or a text. gRPC drops them for the calls that the peer has not accepted.
	goAway atomic.Pointer[string]
}

func (p *peer) onFrame(kind http2.FrameType, payload []byte) {
	switch {
	case kind == http2.FrameSettings:
		p.hasSettings.Store(true)
		for ; len(payload) >= settingBytes; payload = payload[settingBytes:] {
			if http2.SettingID(binary.BigEndian.Uint16(payload)) == http2.SettingMaxConcurrentStreams {
				p.allowsOneStream.Store(binary.BigEndian.Uint32(payload[2:]) == 1)
			}
		}
	case kind == http2.FrameGoAway && len(payload) >= goAwayBytes:
		code := http2.ErrCode(binary.BigEndian.Uint32(payload[4:]))
		text := payload[goAwayBytes:]
		if code != http2.ErrCodeNo || len(text) > 0 {
			description := fmt.Sprintf("GOAWAY with %v %q", code, text)
			p.goAway.Store(&description)
		}
	}
}

// watchedSecurity shows the decrypted frames of each socket to a peer.
type watchedSecurity struct {
	credentials.TransportCredentials
	peer *peer
}

func (s watchedSecurity) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	socket, info, err := s.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, withHandshakeRemedy(err)
	}
	s.peer.hasHandshake.Store(true)
	return &watchedSocket{Conn: socket, peer: s.peer}, info, nil
}

func (s watchedSecurity) Clone() credentials.TransportCredentials {
	return watchedSecurity{TransportCredentials: s.TransportCredentials.Clone(), peer: s.peer}
}

type watchedSocket struct {
	net.Conn
	peer *peer
	// The beginning of the present frame, and the number of all its bytes so far.
	prefix   [framePrefixBytes]byte
	received int
}

func (s *watchedSocket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	s.watch(buffer[:count])
	return count, err
}

func (s *watchedSocket) watch(data []byte) {
	for len(data) > 0 {
		part := data
		if missing := s.frameBytes() - s.received; len(part) > missing {
			part = part[:missing]
		}
		copy(s.prefix[s.kept():], part)
		s.received += len(part)
		data = data[len(part):]
		if s.received == s.frameBytes() {
			s.peer.onFrame(http2.FrameType(s.prefix[3]), s.prefix[frameHeaderBytes:s.kept()])
			s.received = 0
		}
	}
}

// frameBytes returns the size of the present frame, or that of a header as long as the header is incomplete.
func (s *watchedSocket) frameBytes() int {
	if s.received < frameHeaderBytes {
		return frameHeaderBytes
	}
	// The length of the payload is in the first three bytes.
	return frameHeaderBytes + int(binary.BigEndian.Uint32(s.prefix[:])>>8)
}

// kept returns the number of bytes in the prefix.
func (s *watchedSocket) kept() int {
	if s.received > framePrefixBytes {
		return framePrefixBytes
	}
	return s.received
}
