package agekeys

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"filippo.io/age"
)

// FuzzKeys checks that no error quotes a key, and that no secret key passes for a public one.
func FuzzKeys(f *testing.F) {
	//lint:ignore SA1019 users keep their X25519 keys
	identity, err := age.GenerateX25519Identity()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(fmt.Sprintf("# public key: %s\r\n%s\r\n", identity.Recipient(), identity))
	f.Add(fmt.Sprintf("# ours\n%s\n", identity.Recipient()))
	f.Add("\xff\xfe" + strings.Join(strings.Split(identity.String(), ""), "\x00") + "\x00")
	f.Add("ssh-ed25519 AAAA, age1yubikey1q")
	key := regexp.MustCompile(`[[:alnum:]]{20}`)
	f.Fuzz(func(t *testing.T, text string) {
		identities, err := ParseIdentities([]byte(text))
		if (len(identities) == 0) == (err == nil) || err != nil && key.MatchString(err.Error()) {
			t.Errorf("got %d identities and error %v", len(identities), err)
		}
		recipients, err := Recipients([]string{text})
		if err == nil && (len(recipients) == 0 || HasSecret(text)) || err != nil && key.MatchString(err.Error()) {
			t.Errorf("got %d recipients and error %v", len(recipients), err)
		}
		for _, r := range recipients {
			if !strings.Contains(strings.ToLower(text), fmt.Sprint(r)) {
				t.Errorf("the recipient %v is not in %q", r, text)
			}
		}
	})
}
