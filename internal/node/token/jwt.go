package token

import (
	"crypto"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
			if j.ttl, err = units.ParseDuration(value); err != nil || j.ttl <= 0 {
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
