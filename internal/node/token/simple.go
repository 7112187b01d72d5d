package token

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// simple is the Provider for --auth-token=simple. A token is the base64 encoding of:
//
//	16 bytes   the signature: a truncated HMAC-SHA256 of the fields below and of the user's password hash
//	 8 bytes   the time of the login, in milliseconds since 1970 by Options.Clock
//	 8 bytes   random, so that each login gets a different token
//	           the name of the user
//
// The signature covers the password hash, so deleting the user or changing the password invalidates a token.
// Disabling authentication deletes the signing key, and so invalidates all tokens.
//
// A token's TTL starts at the login. As in etcd, each use restarts the TTL, but only on the server that got the request.
// A server asks Options.Clock for a token's age when it first sees the token. From then on it uses its own monotonic clock.
type simple struct {
	ttl   time.Duration
	now   func() time.Time // for durations
	wall  func() time.Time // dates a login if clock fails
	clock Clock
	// store extends the signing key, because stores that were copied from one directory or schema have the same key.
	store []byte

	mu    sync.Mutex
	known map[string]*known
	sweep int // expired tokens are removed when len(known) reaches this number
}

// known is the cache entry for a token whose signature was verified.
type known struct {
	caller *mvcc.Caller
	key    string
	used   time.Time
}

const (
	signatureBytes = 16
	headBytes      = signatureBytes + 16
	sweepLeast     = 1024
	defaultTTL     = 300 * time.Second
	// maxAhead is how far in the future a login may seem to be. A later one was dated by another clock, so its age is unknown.
	maxAhead = time.Minute
)

// Simple returns the provider of simple tokens. A ttl of 0 stands for five minutes.
func Simple(ttl time.Duration) Provider { return newSimple(Options{TTL: ttl}) }

func newSimple(o Options) *simple {
	s := &simple{
		ttl: o.TTL, now: time.Now, wall: o.Machine.Now, clock: o.Clock,
		store: []byte(o.Store), known: map[string]*known{}, sweep: sweepLeast,
	}
	if s.ttl <= 0 {
		s.ttl = defaultTTL
	}
	if s.clock == nil {
		s.clock = func() (time.Time, error) { return s.now(), nil }
	}
	return s
}

func (s *simple) Issue(ix *mvcc.Index, u *mvcc.User) (string, error) {
	login, err := s.clock()
	if err != nil {
		login = s.wall() // do not refuse the login: most clocks are right
	}
	raw := make([]byte, headBytes, headBytes+len(u.Name))
	binary.BigEndian.PutUint64(raw[signatureBytes:], uint64(login.UnixMilli()))
	rand.Read(raw[signatureBytes+8:])
	raw = append(raw, u.Name...)
	copy(raw, s.signature(ix.TokenKey(), raw[signatureBytes:], u.Password))
	return base64.RawURLEncoding.EncodeToString(raw), nil
}

func (s *simple) signature(key, signed, password []byte) []byte {
	h := hmac.New(sha256.New, slices.Concat(key, s.store))
	h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(signed))))
	h.Write(signed)
	h.Write(password)
	return h.Sum(nil)[:signatureBytes]
}

func (s *simple) Caller(ix *mvcc.Index, token string) (*mvcc.Caller, error) {
	key := ix.TokenKey()
	if len(key) == 0 {
		return nil, ErrInvalid
	}
	k := s.lookUp(ix, key, token)
	if k == nil {
		return nil, ErrInvalid
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	if now.Sub(k.used) > s.ttl {
		return nil, ErrInvalid
	}
	k.used = now
	// Refuse the token if the password has changed. The store checks that again when it evaluates the request.
	if err := ix.CheckCaller(k.caller); err != nil {
		return nil, ErrInvalid
	}
	return k.caller, nil
}

// lookUp returns a token's cache entry, or nil if read refuses the token. It does not hold s.mu while read waits for the clock.
func (s *simple) lookUp(ix *mvcc.Index, key []byte, token string) *known {
	s.mu.Lock()
	k := s.known[token]
	s.mu.Unlock()
	if k != nil && k.key == string(key) {
		return k
	}
	if k = s.read(ix, key, token); k != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.remember(token, k, s.now())
	}
	return k
}

// read decodes a token. It returns nil if the signature is invalid, or if the token's age is unknown.
func (s *simple) read(ix *mvcc.Index, key []byte, token string) *known {
	raw, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(raw) <= headBytes {
		return nil
	}
	u := ix.User(string(raw[headBytes:]))
	if u == nil || !hmac.Equal(raw[:signatureBytes], s.signature(key, raw[signatureBytes:], u.Password)) {
		return nil
	}
	login := time.UnixMilli(int64(binary.BigEndian.Uint64(raw[signatureBytes:])))
	now, err := s.clock()
	age := now.Sub(login)
	if err != nil || age < -maxAhead {
		return nil
	}
	return &known{caller: &mvcc.Caller{User: string(u.Name), Password: u.Password}, key: string(key), used: s.now().Add(-age)}
}

// remember caches a token. It periodically removes expired tokens, so the cache stays proportional to the active logins.
func (s *simple) remember(token string, k *known, now time.Time) {
	if len(s.known) >= s.sweep {
		maps.DeleteFunc(s.known, func(_ string, old *known) bool { return now.Sub(old.used) > s.ttl })
		s.sweep = max(2*len(s.known), sweepLeast)
	}
	s.known[token] = k
}
