package trust

import (
	"encoding/binary"
	"hash/crc32"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

var sampleToken = Token{
	Secret:  [secretBytes]byte{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16},
	Members: []Contact{{"10.0.0.1:2380", Fingerprint([]byte("a"))}, {"[fd00::2]:2380", Fingerprint([]byte("b"))}},
}

func savedTokens() []string {
	text := sampleToken.Encode()
	return []string{
		text, "keelson join " + text + "\n", "\ufeff" + text + "\r\n\r\n", strings.ToUpper(text), `'` + text + `'`, `{"token": "` + text + `"}`,
		text[:60] + "\r\n  " + text[60:], text[:60] + "\\\n" + text[60:],
		"root@keelson1:~# sudo keelson join " + text + " --name b\n", text + "\n" + text,
	}
}

func TestTokenAsPeopleSaveIt(t *testing.T) {
	for _, text := range savedTokens() {
		if got, err := ParseToken(text); err != nil || !reflect.DeepEqual(got, sampleToken) {
			t.Errorf("%q gives %v, %v", text, got, err)
		}
	}
}

func TestLongestTokenInTheLongestText(t *testing.T) {
	member := Contact{strings.Repeat("a", maxAddress-len(":1")) + ":1", Fingerprint(nil)}
	want := Token{Members: slices.Repeat([]Contact{member}, tokenMembers)}
	got, err := ParseToken(want.Encode() + strings.Repeat(" ", MaxTokenText-len(want.Encode())))
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v", got, err)
	}
}

func TestRightChecksumDoesNotMakeAToken(t *testing.T) {
	withChecksum := func(data []byte) string {
		return tokenPrefix + tokenEncoding.EncodeToString(binary.BigEndian.AppendUint32(data, crc32.ChecksumIEEE(data)))
	}
	for name, text := range map[string]string{
		"a short secret":      withChecksum(make([]byte, secretBytes-1)),
		"a short fingerprint": withChecksum(make([]byte, secretBytes+1)),
		"a short address":     withChecksum(append(make([]byte, secretBytes+fingerprintBytes), maxAddress, 'a')),
		"a useless address":   Token{Members: []Contact{{"0.0.0.0:1", Fingerprint(nil)}}}.Encode(),
	} {
		t.Run(name, func(t *testing.T) {
			_, err := ParseToken(text)
			assert.Equal(t, err, errDamagedToken)
		})
	}
}

func TestBadTokens(t *testing.T) {
	text, other := sampleToken.Encode(), sampleToken
	other.Secret[0]++
	for given, want := range map[string]string{
		"":                                  "no token",
		"K10abc::server:secret":             "no token",
		text[:len(text)-5]:                  "cut off",
		text[:40] + "zz" + text[42:]:        "mistyped",
		"keelson2" + text[8:]:               "another release",
		text + "\n" + other.Encode():        "several",
		strings.Repeat(" ", MaxTokenText+1): "more than",
		Token{}.Encode():                    "cut off",
	} {
		_, err := ParseToken(given)
		if fails(t, err, want); strings.Contains(err.Error(), text[8:30]) {
			t.Errorf("the error has the secret: %v", err)
		}
	}
}

func FuzzParseToken(f *testing.F) {
	for _, text := range savedTokens() {
		f.Add(text, "a.example:2380")
	}
	f.Fuzz(func(t *testing.T, text, address string) {
		// A random text hardly has a right checksum, so the second input gets one.
		made := Token{Members: []Contact{{address, Fingerprint(nil)}}}
		for _, text := range []string{text, made.Encode()} {
			token, err := ParseToken(text)
			if err != nil {
				continue
			}
			if again, err := ParseToken(token.Encode()); err != nil || !reflect.DeepEqual(again, token) || len(token.Members) == 0 {
				t.Fatalf("%q gives %v, and that gives %v, %v", text, token, again, err)
			}
		}
	})
}
