package token

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
)

// FuzzSimple changes the bytes of a token, or replaces its text. Only the token that was issued may be valid.
func FuzzSimple(f *testing.F) {
	f.Add([]byte{}, "")
	f.Add(make([]byte, headBytes+4), "dG9rZW4")
	f.Add(append(make([]byte, headBytes), 'u'^'r', 'o', 'o', 't'), "")
	f.Fuzz(func(t *testing.T, flips []byte, text string) {
		l, p := enabled(t), Simple(time.Hour)
		issued, err := base64.RawURLEncoding.DecodeString(l.issue(p))
		if err != nil {
			t.Fatal(err)
		}
		raw := make([]byte, max(len(issued), len(flips)))
		copy(raw, issued)
		for i, bits := range flips {
			raw[i] ^= bits
		}
		if c, err := p.Caller(l.ix, base64.RawURLEncoding.EncodeToString(raw)); (err == nil) != bytes.Equal(raw, issued) {
			t.Errorf("got %+v and error %v for %x, after %x was issued", c, err, raw, issued)
		}
		if c, err := p.Caller(l.ix, text); !errors.Is(err, ErrInvalid) {
			t.Errorf("got %+v and error %v for %q", c, err, text)
		}
	})
}

// FuzzClaims signs any claims. A valid token must be for this store, and have the user and a usable revision.
func FuzzClaims(f *testing.F) {
	f.Add([]byte(`{"username":"u","revision":7,"exp":99999999999}`), "")
	f.Add([]byte(`{"username":"u","revision":9.3e18,"sub":1,"keelson_store":"a_1"}`), "a_1")
	f.Add([]byte(`{"username":"u","revision":-1.5,"keelson_store":["a_1"]}`), "a_1")
	key, encode := []byte("key"), base64.RawURLEncoding.EncodeToString
	f.Fuzz(func(t *testing.T, payload []byte, store string) {
		j := &jwts{method: jwt.SigningMethodHS256, verify: key, store: store}
		signed := encode([]byte(`{"alg":"HS256"}`)) + "." + encode(payload)
		signature, err := j.method.Sign(signed, key)
		if err != nil {
			t.Fatal(err)
		}
		if c, err := j.Caller(nil, string(payload)); !errors.Is(err, ErrInvalid) {
			t.Errorf("got %+v and error %v without a signature", c, err)
		}
		c, err := j.Caller(nil, signed+"."+encode(signature))
		if errors.Is(err, ErrInvalid) {
			return
		}
		var want map[string]any
		if err := errors.Join(err, json.Unmarshal(payload, &want)); err != nil {
			t.Fatal(err)
		}
		if claimed, _ := want["keelson_store"].(string); c.User != want["username"] || c.LoginRev < 1 || claimed != store {
			t.Errorf("the store %q reads %s as %+v", store, payload, c)
		}
	})
}
