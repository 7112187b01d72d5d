package token

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// log is a fake store of users. ix is the index after the last request.
type log struct {
	t  *testing.T
	ix *mvcc.Index
}

func (l *log) do(requests ...any) {
	l.t.Helper()
	callers := make([]*mvcc.Caller, len(requests))
	for i := range callers {
		callers[i] = mvcc.ServerItself
	}
	b, results := mvcc.Evaluate(l.ix, mvcc.Env{Callers: callers}, requests)
	for _, r := range results {
		if r.Err != nil {
			l.t.Fatal(r.Err)
		}
	}
	l.ix = b.Index(drivers.End{Position: l.ix.End.Position + int64(len(b.Entries()))})
}

// enabled returns a store with the users root and u, and authentication on.
func enabled(t *testing.T) *log {
	l := &log{t, mvcc.NewIndex()}
	l.do(&pb.AuthUserAddRequest{Name: "root"}, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"},
		&pb.AuthUserAddRequest{Name: "u", HashedPassword: base64.StdEncoding.EncodeToString([]byte("hash"))}, mvcc.NewEnableAuth())
	return l
}

func (l *log) issue(p Provider) string {
	l.t.Helper()
	token, err := p.Issue(l.ix, l.ix.User("u"))
	if err != nil {
		l.t.Fatal(err)
	}
	return token
}

// good reports whether a token is valid for the user "u".
func (l *log) good(p Provider, token string) bool {
	l.t.Helper()
	c, err := p.Caller(l.ix, token)
	if err != nil && !errors.Is(err, ErrInvalid) {
		l.t.Error(err)
	}
	return err == nil && c.User == "u" && l.ix.CheckCaller(c) == nil
}

// TestSimpleToken checks that a token is valid on every server. It also checks which changes invalidate the token.
func TestSimpleToken(t *testing.T) {
	for name, end := range map[string][]any{
		"another password": {&pb.AuthUserChangePasswordRequest{Name: "u", HashedPassword: base64.StdEncoding.EncodeToString([]byte("other"))}},
		"the user is gone": {&pb.AuthUserDeleteRequest{Name: "u"}},
		"off and on again": {&mvcc.DisableAuth{}, mvcc.NewEnableAuth()},
	} {
		l := enabled(t)
		one, two := Simple(0), Simple(0)
		token := l.issue(one)
		if !l.good(one, token) || !l.good(two, token) {
			t.Fatal("the token was rejected")
		}
		if l.issue(one) == token {
			t.Error("two logins have one token")
		}
		l.do(&pb.AuthRoleAddRequest{Name: "r"}, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"})
		if !l.good(one, token) {
			t.Error("a new role has ended the token")
		}
		l.do(end...)
		if l.good(one, token) || l.good(two, token) || l.good(Simple(0), token) {
			t.Errorf("%s: the token is still valid", name)
		}
	}
}

// TestSimpleTokenExpiry checks that using a token extends its lifetime, but only on the server that saw the use.
func TestSimpleTokenExpiry(t *testing.T) {
	l := enabled(t)
	now := time.Now()
	used, unused := Simple(time.Minute).(*simple), Simple(time.Minute).(*simple)
	used.now = func() time.Time { return now }
	unused.now = used.now
	token := l.issue(used)
	for range 5 {
		now = now.Add(50 * time.Second)
		if !l.good(used, token) {
			t.Fatal("a token in use has ended")
		}
	}
	if l.good(unused, token) {
		t.Error("a token of four minutes ago is valid where nobody has used it")
	}
	now = now.Add(61 * time.Second)
	if l.good(used, token) {
		t.Error("an unused token is still valid after its TTL")
	}
	for range 3 * sweepLeast {
		now = now.Add(time.Second)
		l.good(used, l.issue(used))
	}
	if n := len(used.known); n > 2*sweepLeast {
		t.Errorf("%d tokens are kept", n)
	}
}

// TestSimpleTokenOfUnknownAge checks that a token is refused if the server cannot tell whether it has expired.
func TestSimpleTokenOfUnknownAge(t *testing.T) {
	l := enabled(t)
	ahead, failure := time.Hour, error(nil)
	p := newSimple(Options{Clock: func() (time.Time, error) { return time.Now().Add(ahead), failure }})
	token := l.issue(p)
	if l.good(Simple(0), token) {
		t.Error("a token from the future is valid")
	}
	if failure = errors.New("no answer"); l.good(p, token) {
		t.Error("a token is valid without a clock")
	}
	if failure = nil; !l.good(p, token) {
		t.Error("the token stays refused after the clock has answered")
	}
}

// TestForgedToken checks that a token is refused if any one of its bytes is changed.
func TestForgedToken(t *testing.T) {
	l := enabled(t)
	p := Simple(0)
	raw, err := base64.RawURLEncoding.DecodeString(l.issue(p))
	if err != nil {
		t.Fatal(err)
	}
	for i := range raw {
		forged := append([]byte(nil), raw...)
		forged[i] ^= 1
		if l.good(p, base64.RawURLEncoding.EncodeToString(forged)) {
			t.Errorf("the token is still valid after byte %d was changed", i)
		}
	}
	for _, bad := range []string{"", "x", "abcdefghijklmnop.12", strings.Repeat("A", 10_000), base64.RawURLEncoding.EncodeToString(raw[:headBytes])} {
		if l.good(p, bad) {
			t.Errorf("%q is valid", bad)
		}
	}
}

// keyFiles writes a pair of keys for ES256 and returns their paths.
func keyFiles(t *testing.T) (public, private string, key *ecdsa.PrivateKey) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	write := func(name, kind string, der []byte, err error) string {
		path := filepath.Join(dir, name)
		if err := errors.Join(err, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)); err != nil {
			t.Fatal(err)
		}
		return path
	}
	der, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	public = write("pub.pem", "PUBLIC KEY", der, err)
	der, err = x509.MarshalECPrivateKey(key)
	return public, write("priv.pem", "EC PRIVATE KEY", der, err), key
}

func TestJWTTimeToLive(t *testing.T) {
	_, private, _ := keyFiles(t)
	for text, want := range map[string]time.Duration{"1.5h": 90 * time.Minute, "7d": 168 * time.Hour, "1w12h": 180 * time.Hour} {
		if j, err := newJWT("sign-method=ES256,priv-key="+private+",ttl="+text, nil); err != nil || j.ttl != want {
			t.Errorf("ttl=%s: got %+v and error %v, want %v", text, j, err, want)
		}
	}
}

// TestJWT checks that tokens signed with the private key are accepted, and that all others are refused.
func TestJWT(t *testing.T) {
	l := enabled(t)
	public, private, key := keyFiles(t)
	maker, err := New("jwt,sign-method=ES256,priv-key="+private+",ttl=1m", Options{})
	if err != nil {
		t.Fatal(err)
	}
	reader, err := New("jwt,sign-method=ES256,pub-key="+public, Options{})
	if err != nil {
		t.Fatal(err)
	}
	token := l.issue(maker)
	if !l.good(maker, token) || !l.good(reader, token) {
		t.Error("the token was rejected")
	}
	if _, err := reader.Issue(l.ix, l.ix.User("u")); !errors.Is(err, ErrVerifyOnly) {
		t.Error(err)
	}
	if c, err := maker.Caller(l.ix, token); err != nil || c.LoginRev != l.ix.AuthRev {
		t.Errorf("Caller = %+v, %v; want a login at the current auth revision", c, err)
	}
	sign := func(method jwt.SigningMethod, key any, c jwt.MapClaims) string {
		s, err := jwt.NewWithClaims(method, c).SignedString(key)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	later, past := time.Now().Add(time.Hour).Unix(), time.Now().Add(-time.Hour).Unix()
	if !l.good(reader, sign(jwt.SigningMethodES256, key, jwt.MapClaims{"username": "u", "revision": l.ix.AuthRev, "exp": later})) {
		t.Error("the token of another program was rejected")
	}
	_, _, other := keyFiles(t)
	publicPEM, err := os.ReadFile(public)
	if err != nil {
		t.Fatal(err)
	}
	for name, bad := range map[string]string{
		"another key":    sign(jwt.SigningMethodES256, other, jwt.MapClaims{"username": "u", "revision": 1, "exp": later}),
		"another method": sign(jwt.SigningMethodHS256, publicPEM, jwt.MapClaims{"username": "u", "revision": 1, "exp": later}),
		"no method":      sign(jwt.SigningMethodNone, jwt.UnsafeAllowNoneSignatureType, jwt.MapClaims{"username": "u", "revision": 1, "exp": later}),
		"out of date":    sign(jwt.SigningMethodES256, key, jwt.MapClaims{"username": "u", "revision": 1, "exp": past}),
		"no revision":    sign(jwt.SigningMethodES256, key, jwt.MapClaims{"username": "u", "exp": later}),
		"no token":       "x",
	} {
		if l.good(reader, bad) {
			t.Errorf("%s: the token is valid", name)
		}
	}
}

// TestOptions checks the errors for invalid values of --auth-token.
func TestOptions(t *testing.T) {
	public, private, _ := keyFiles(t)
	otherPublic, _, _ := keyFiles(t)
	for _, c := range []struct{ option, says string }{
		{"simple", ""}, {"", ""}, {"jwt,sign-method=HS256,priv-key=" + private, ""},
		{"jwt,sign-method=ES256,priv-key=" + private + ",pub-key=" + public, ""},
		{"token", `the kind of token is "token"`},
		{"jwt", "needs a sign-method"},
		{"jwt,sign-method=ES256", "needs a priv-key"},
		{"jwt,sign-method=none,priv-key=" + private, "unknown sign-method"},
		{"jwt,sign-method=RS256,priv-key=" + private, "no key for RS256"},
		{"jwt,sign-method=ES256,priv-key=" + private + ",pub-key=" + otherPublic, "do not belong together"},
		{"jwt,sign-method=ES256,priv-key=" + private + ",ttl=5", "write it like 10m"},
		{"jwt,sign-method=ES256,sign-method=ES256", "there twice"},
		{"jwt,sign-method=ES256,priv-key=/nowhere", "read the priv-key"},
	} {
		_, err := New(c.option, Options{})
		if says := fmt.Sprint(err); (err == nil) != (c.says == "") || !strings.Contains(says, c.says) && c.says != "" {
			t.Errorf("%s: %v, want %q", c.option, err, c.says)
		}
	}
}

// A token is valid only in its own store, although the stores have the same users and the same keys.
func TestTokenNamesStore(t *testing.T) {
	l := enabled(t)
	_, private, _ := keyFiles(t)
	stores := []string{"", "red", "blue"}
	for _, kind := range []string{"simple", "jwt,sign-method=ES256,priv-key=" + private} {
		provider := func(store string) Provider {
			p, err := New(kind, Options{Store: store})
			if err != nil {
				t.Fatal(err)
			}
			return p
		}
		for _, from := range stores {
			token := l.issue(provider(from))
			for _, to := range stores {
				if got := l.good(provider(to), token); got != (from == to) {
					t.Errorf("%s: a token of store %q is valid in store %q: %t", kind, from, to, got)
				}
			}
		}
	}
}
