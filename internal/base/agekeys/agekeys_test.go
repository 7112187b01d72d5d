package agekeys

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"
	encoding "golang.org/x/text/encoding/unicode"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func classic() (secret, public string) {
	//lint:ignore SA1019 users keep their X25519 keys
	key := must(age.GenerateX25519Identity())
	return key.String(), key.Recipient().String()
}

func quantum() (secret, public string) {
	key := must(age.GenerateHybridIdentity())
	return key.String(), key.Recipient().String()
}

// wantRefusal checks that err names the cause, and shows no part of the secret.
func wantRefusal(t *testing.T, err error, says, secret string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), says) || strings.Contains(strings.ToUpper(err.Error()), secret[20:40]) {
		t.Errorf("got error %v, want one that says %q and has no secret", err, says)
	}
}

func TestRecipients(t *testing.T) {
	secret, a := classic()
	_, b := classic()
	pqSecret, pq := quantum()
	for _, c := range []struct {
		values []string
		want   []string
	}{
		{nil, nil},
		{[]string{pq}, []string{pq}},
		{[]string{a, b, a}, []string{a, b}},
		{[]string{a + ", " + b + ","}, []string{a, b}},
		{[]string{"\ufeff# the office\r\n" + a + "\r\n\r\n" + b + "\r"}, []string{a, b}},
	} {
		if got, err := Recipients(c.values); err != nil || fmt.Sprint(got) != fmt.Sprint(c.want) {
			t.Errorf("Recipients(%q) = %v, %v; want %v", c.values, got, err, c.want)
		}
	}
	var many []string
	for range maxRecipients + 1 {
		_, key := classic()
		many = append(many, key)
	}
	for value, says := range map[string]string{
		"":                                   "the value is empty",
		" ,":                                 "the value is empty",
		"# public key: " + a + "\n" + secret: "this is a secret key",
		strings.ToLower(secret):              "this is a secret key",
		secret[1:]:                           "does not begin with age1",
		"key.txt":                            "key 1 does not begin with age1",
		a + "," + b[:len(b)-1]:               "key 2 is mistyped",
		pq[:500]:                             "key 1 is mistyped",
		"ssh-ed25519 AAAAC3Nza me@host":      "SSH key",
		"age1yubikey1" + a[4:]:               "plugin",
		a + "," + pq:                         "cannot be mixed",
		strings.Join(many, ","):              "the limit is 32",
	} {
		_, err := Recipients([]string{value})
		wantRefusal(t, err, says, secret)
	}
	_, err := Recipients([]string{pqSecret})
	wantRefusal(t, err, "this is a secret key", pqSecret)
}

func TestIdentities(t *testing.T) {
	secret, public := classic()
	pqSecret, _ := quantum()
	read := func(text string) ([]age.Identity, error) {
		file := filepath.Join(t.TempDir(), "age-secret-key-1.txt")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return Identities(file)
	}
	text := "# created: 2026-11-26T02:00:00Z\n# public key: " + public + "\n" + secret + "\n" + pqSecret + "\n"
	utf16 := func(order encoding.Endianness) string {
		return must(encoding.UTF16(order, encoding.UseBOM).NewEncoder().String(text))
	}
	for name, saved := range map[string]string{
		"as written": text, "no last line end": strings.TrimSpace(text), "BOM": "\ufeff" + text,
		"CRLF": strings.ReplaceAll(text, "\n", "\r\n"), "Latin-1": "# cl\xe9\n" + text,
		"UTF-16LE": utf16(encoding.LittleEndian), "UTF-16BE": utf16(encoding.BigEndian),
	} {
		if got, err := read(saved); err != nil || fmt.Sprint(got) != fmt.Sprint([]string{secret, pqSecret}) {
			t.Errorf("%s: got %d keys and error %v, want both keys", name, len(got), err)
		}
	}
	for saved, says := range map[string]string{
		"":                                   "no identities",
		"\n" + public:                        "line 2: unknown identity type",
		secret[:len(secret)-1]:               "line 1: malformed secret key",
		secret + " ":                         "without spaces",
		"key=" + secret:                      "line 1",
		"age-encryption.org/v1\n-> scrypt":   "passphrase",
		text + strings.Repeat("\n", maxFile): "larger than 1 MiB",
	} {
		_, err := read(saved)
		wantRefusal(t, err, says, secret)
	}
	for path, says := range map[string]string{secret: "the secret key itself", t.TempDir(): "is a directory", t.TempDir() + "/none": "no such file"} {
		_, err := Identities(path)
		wantRefusal(t, err, says, secret)
	}
}

func TestCheckPair(t *testing.T) {
	secret, public := classic()
	_, other := classic()
	identities := must(ParseIdentities([]byte(secret)))
	for _, values := range [][]string{nil, {public}, {other, public}} {
		if err := CheckPair(identities, values); err != nil {
			t.Errorf("%q: %v", values, err)
		}
	}
	wantRefusal(t, CheckPair(identities, []string{other}), "no secret key for any --backup-recipient", secret)
}
