// Package token issues and verifies login tokens.
//
// A token contains the user name and a signature. So tokens need not be stored, and a login writes nothing.
// A token is valid on all servers that share a store. With Options.Store it is valid in that store alone.
// The signing key for simple tokens is in the log, which all these servers read. The keys for JWTs are in files.
package token

import (
	"cmp"
	"crypto"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// ErrInvalid means that a token is wrong or has expired.
var ErrInvalid = errors.New("invalid auth token")

// Provider makes and reads tokens of one kind. Its methods may be called concurrently.
type Provider interface {
	// Issue makes a token for u. It must be called only after the user's password has been checked.
	Issue(ix *mvcc.Index, u *mvcc.User) (string, error)
	// Caller returns the user that the token identifies. It returns ErrInvalid if the token is wrong or has expired.
	Caller(ix *mvcc.Index, token string) (*mvcc.Caller, error)
}

// Clock returns the time on which all servers of a store agree, whatever their own clocks say. It may ask other machines. It
// returns an error if this server has never learned that time.
type Clock func() (time.Time, error)

// Options configures a Provider.
type Options struct {
	// TTL is --auth-token-ttl.
	TTL time.Duration
	// Store is the ID of a hosted store, or "". Providers with different values refuse each other's tokens, even if their keys are equal.
	Store string
	// Clock dates simple tokens. Default: this machine's clock.
	Clock Clock
	// Logger gets a warning about options that have no effect. Default: slog.Default.
	Logger *slog.Logger
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// New returns the provider for the flag --auth-token.
func New(kind string, o Options) (Provider, error) {
	name, options, _ := strings.Cut(kind, ",")
	switch name {
	case "simple":
		// Like etcd, ignore any options after "simple".
		return newSimple(o), nil
	case "jwt":
		j, err := newJWT(options, cmp.Or(o.Logger, slog.Default()))
		if err != nil {
			return nil, err
		}
		j.store, j.machine = o.Store, o.Machine
		return j, nil
	case "":
		return none{}, nil
	}
	return nil, fmt.Errorf("the kind of token is %q: use simple or jwt", name)
}

// none is the Provider for servers whose clients all have certificates. It makes no tokens, like etcd with --auth-token="".
type none struct{}

var errNone = errors.New("auth: this server makes no tokens")

func (none) Issue(*mvcc.Index, *mvcc.User) (string, error) { return "", errNone }

func (none) Caller(*mvcc.Index, string) (*mvcc.Caller, error) { return nil, ErrInvalid }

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

// jwts provides JSON Web Tokens with etcd's claims: username, revision and exp. Any holder of the private key may issue tokens.
type jwts struct {
	method  jwt.SigningMethod
	sign    any // the signing key; nil if this server only verifies tokens
	verify  any
	ttl     time.Duration
	store   string // Options.Store
	machine machine.Machine
}

type claims struct {
	Username string `json:"username"`
	// Revision is the auth revision at the time of the login. After any change to users or roles, the client must log in again.
	Revision *int64 `json:"revision"`
	// Store is the ID of a hosted store. Other servers' tokens lack the claim.
	Store string `json:"keelson_store,omitempty"`
	jwt.RegisteredClaims
}

// ErrVerifyOnly means that this server has no signing key. The text is etcd's.
var ErrVerifyOnly = errors.New("auth: token signing attempted with verify-only key")

// newJWT parses the options after "jwt,".
func newJWT(options string, logger *slog.Logger) (*jwts, error) {
	j := &jwts{ttl: 5 * time.Minute}
	var public, private []byte
	var unknown []string
	given := map[string]bool{}
	for option := range strings.SplitSeq(options, ",") {
		if options == "" {
			break
		}
		name, value, ok := strings.Cut(option, "=")
		if !ok || given[name] {
			return nil, errors.New("an option of the JWT has no value, or is there twice")
		}
		given[name] = true
		var err error
		switch name {
		case "sign-method":
			if j.method = jwt.GetSigningMethod(value); j.method == nil || j.method == jwt.SigningMethodNone {
				return nil, fmt.Errorf("unknown sign-method %q: use for example RS256, ES256, EdDSA or HS256", value)
			}
		case "ttl":
			if j.ttl, err = human.ParseDuration(value); err != nil || j.ttl <= 0 {
				return nil, fmt.Errorf("the ttl is %q: write it like 10m or 7d", value)
			}
		case "pub-key":
			public, err = os.ReadFile(value)
		case "priv-key":
			private, err = os.ReadFile(value)
		default:
			unknown = append(unknown, name)
		}
		if err != nil {
			return nil, fmt.Errorf("read the %s of the JWT: %w", name, err)
		}
	}
	if len(unknown) > 0 {
		logger.Warn("unknown JWT options", "keys", unknown, "known", "sign-method, priv-key, pub-key, ttl")
	}
	if j.method == nil {
		return nil, errors.New("the JWT needs a sign-method, for example sign-method=RS256")
	}
	return j, j.setKeys(public, private)
}

// setKeys parses the content of the key files.
func (j *jwts) setKeys(public, private []byte) error {
	var readPrivate, readPublic func([]byte) (any, error)
	switch j.method.(type) {
	case *jwt.SigningMethodHMAC:
		if len(private) == 0 {
			return errors.New("the JWT needs a priv-key")
		}
		j.sign, j.verify = private, private
		return nil
	case *jwt.SigningMethodECDSA:
		readPrivate = func(b []byte) (any, error) { return jwt.ParseECPrivateKeyFromPEM(b) }
		readPublic = func(b []byte) (any, error) { return jwt.ParseECPublicKeyFromPEM(b) }
	case *jwt.SigningMethodEd25519:
		readPrivate = func(b []byte) (any, error) { return jwt.ParseEdPrivateKeyFromPEM(b) }
		readPublic = func(b []byte) (any, error) { return jwt.ParseEdPublicKeyFromPEM(b) }
	default:
		readPrivate = func(b []byte) (any, error) { return jwt.ParseRSAPrivateKeyFromPEM(b) }
		readPublic = func(b []byte) (any, error) { return jwt.ParseRSAPublicKeyFromPEM(b) }
	}
	if len(private) > 0 {
		key, err := readPrivate(private)
		if err != nil {
			return fmt.Errorf("the priv-key of the JWT is no key for %s: %w", j.method.Alg(), err)
		}
		j.sign, j.verify = key, key.(crypto.Signer).Public()
	}
	if len(public) > 0 {
		key, err := readPublic(public)
		if err != nil {
			return fmt.Errorf("the pub-key of the JWT is no key for %s: %w", j.method.Alg(), err)
		}
		if j.verify != nil && !key.(interface{ Equal(crypto.PublicKey) bool }).Equal(j.verify) {
			return errors.New("the pub-key and the priv-key of the JWT do not belong together")
		}
		j.verify = key
	}
	if j.verify == nil {
		return errors.New("the JWT needs a priv-key, or a pub-key if this server only reads tokens")
	}
	return nil
}

func (j *jwts) Issue(ix *mvcc.Index, u *mvcc.User) (string, error) {
	if j.sign == nil {
		return "", ErrVerifyOnly
	}
	return jwt.NewWithClaims(j.method, claims{
		Username: string(u.Name), Revision: &ix.AuthRev, Store: j.store,
		ExpiresAt: jwt.NewNumericDate(j.machine.Now().Add(j.ttl)),
	}).SignedString(j.sign)
}

// Caller reads the claims as loosely as etcd does, because other programs make tokens too. The revision may be any JSON number.
// The claims that are not used, such as sub, may have any type.
func (j *jwts) Caller(_ *mvcc.Index, token string) (*mvcc.Caller, error) {
	c := jwt.MapClaims{}
	parsed, err := jwt.ParseWithClaims(token, c, func(*jwt.Token) (any, error) { return j.verify, nil },
		jwt.WithValidMethods([]string{j.method.Alg()}), jwt.WithTimeFunc(j.machine.Now))
	if err != nil || !parsed.Valid {
		return nil, ErrInvalid
	}
	if store, claimed := c["keelson_store"]; (claimed || j.store != "") && store != j.store {
		return nil, ErrInvalid
	}
	user, named := c["username"].(string)
	revision, numbered := c["revision"].(float64)
	if !named || !numbered || revision >= math.MaxInt64 {
		return nil, ErrInvalid
	}
	return &mvcc.Caller{User: user, LoginRev: int64(max(revision, 1))}, nil
}
