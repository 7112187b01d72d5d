// Package agekeys reads the keys of age (https://age-encryption.org): public keys from flags, and secret keys from a file.
//
// It takes the two kinds that age-keygen makes: X25519 keys and post-quantum keys. An error never quotes a key, because a secret may
// stand where a public key or a path belongs. The package must not know the rest of the project. It has no state.
package agekeys

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"unicode"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/base/human"
)

const (
	// maxRecipients limits the public keys. Each adds to every encrypted block: 100 bytes, or 1.5 kB if it is post-quantum.
	maxRecipients = 32
	// maxFile limits the size of an identity file.
	maxFile = 1 << 20

	makeKey = "make a key with age-keygen"
)

// secret matches the start of a secret key, but not a file name such as age-secret-key-1.txt.
var secret = regexp.MustCompile(`(?i)AGE-(SECRET-KEY|PLUGIN)-[\w-]*?1[a-z0-9]{20}|(?-i:PRIVATE KEY-----)`)

// HasSecret reports whether s contains a secret key of age, of one of its plugins, or of SSH.
func HasSecret(s string) bool { return secret.MatchString(s) }

// Recipients parses the values of --backup-recipient. A value may have several keys, separated by commas or white space, and lines
// that begin with #. A value without a key is an error: an unset shell variable must not turn the encryption off.
// Recipients returns nil for no values.
func Recipients(values []string) ([]age.Recipient, error) {
	recipients, err := parseRecipients(values)
	if err != nil {
		return nil, fmt.Errorf("--backup-recipient: %w", err)
	}
	return recipients, nil
}

func parseRecipients(values []string) (recipients []age.Recipient, err error) {
	if HasSecret(strings.Join(values, "\n")) {
		return nil, errors.New("this is a secret key: give the public key, which age-keygen -y FILE prints")
	}
	seen := map[string]bool{}
	for _, value := range values {
		keys := words(value)
		if len(keys) == 0 {
			return nil, errors.New("the value is empty: give a public key, age1…, or leave the option out")
		}
		for _, key := range keys {
			if seen[key] {
				continue
			}
			seen[key] = true
			r, err := parseRecipient(key)
			if err != nil {
				return nil, fmt.Errorf("key %d %w", len(seen), err)
			}
			recipients = append(recipients, r)
		}
	}
	return recipients, checkTogether(recipients)
}

// words returns the keys in a value.
func words(value string) (keys []string) {
	for line := range strings.Lines(human.DecodeText([]byte(value))) {
		if !strings.HasPrefix(strings.TrimSpace(line), "#") {
			keys = append(keys, strings.FieldsFunc(line, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })...)
		}
	}
	return keys
}

// parseRecipient parses one public key. Its error continues a sentence that begins with the key's number.
func parseRecipient(key string) (age.Recipient, error) {
	//lint:ignore SA1019 users keep their X25519 keys
	if r, err := age.ParseX25519Recipient(key); err == nil {
		return r, nil
	}
	if r, err := age.ParseHybridRecipient(key); err == nil {
		return r, nil
	}
	// A key is in Bech32: its kind, the digit 1, and data without that digit. No kind of age-keygen's is as long as its data.
	kind := key[:max(0, strings.LastIndex(key, "1"))]
	switch {
	case strings.HasPrefix(key, "ssh-"), strings.HasPrefix(key, "ecdsa-"), strings.HasPrefix(key, "sk-"):
		return nil, errors.New("is an SSH key, which is not supported: " + makeKey)
	case !strings.HasPrefix(key, "age1"):
		return nil, errors.New("does not begin with age1: give the public key itself, which age-keygen -y FILE prints")
	case kind != "age" && kind != "age1pq" && len(kind) < len(key)-50:
		return nil, errors.New("is for a plugin of age, which is not supported: " + makeKey)
	}
	return nil, errors.New("is mistyped or incomplete: copy it again from age-keygen -y FILE")
}

// checkTogether checks that age can encrypt to all recipients at once.
func checkTogether(recipients []age.Recipient) error {
	quantum := 0
	for _, r := range recipients {
		if _, ok := r.(*age.HybridRecipient); ok {
			quantum++
		}
	}
	switch {
	case len(recipients) == 0:
		return nil
	case len(recipients) > maxRecipients:
		return fmt.Errorf("%d keys are too many: the limit is %d", len(recipients), maxRecipients)
	case quantum > 0 && quantum < len(recipients):
		return errors.New("post-quantum keys (age1pq1…) cannot be mixed with others, which would undo their protection: give keys of one kind. " +
			"age-keygen -pq=false makes a key that is not post-quantum")
	}
	_, err := age.Encrypt(io.Discard, recipients...)
	return err
}

// Identities reads the secret keys in the file of --backup-identity-file. The file is as age-keygen writes it, and may have a byte order mark.
// It may be a pipe. Identities returns nil if file is "".
func Identities(file string) ([]age.Identity, error) {
	if file == "" {
		return nil, nil
	}
	if err := CheckPath(file); err != nil {
		return nil, err
	}
	f, err := os.Open(file)
	if err != nil {
		return nil, fmt.Errorf("--backup-identity-file: %w", err)
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxFile+1))
	if err != nil {
		return nil, fmt.Errorf("--backup-identity-file: %w", err)
	}
	identities, err := ParseIdentities(data)
	if err != nil {
		return nil, fmt.Errorf("--backup-identity-file: %s: %w", file, err)
	}
	return identities, nil
}

// Reread is like Identities, for a server that has started. It returns no keys for a pipe: the start has emptied it, and a second
// read could block.
func Reread(file string) ([]age.Identity, error) {
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return nil, nil
	}
	return Identities(file)
}

// CheckPair checks that the identities open what is encrypted to the values of --backup-recipient. Without values it returns nil.
func CheckPair(identities []age.Identity, values []string) error {
	recipients, err := Recipients(values)
	if len(recipients) == 0 || err != nil {
		return err
	}
	var sealed bytes.Buffer
	if _, err := age.Encrypt(&sealed, recipients...); err != nil {
		return err
	}
	if _, err := age.Decrypt(&sealed, identities...); err != nil {
		return errors.New("--backup-identity-file has no secret key for any --backup-recipient, so the backups could not be restored: add that key to the file")
	}
	return nil
}

// CheckPath refuses a value of --backup-identity-file that is the secret key itself.
func CheckPath(file string) error {
	if HasSecret(file) {
		return errors.New("--backup-identity-file: this is the secret key itself: put it into a file, and give the file's path")
	}
	return nil
}

// ParseIdentities is like Identities, for the content of a file.
func ParseIdentities(data []byte) ([]age.Identity, error) {
	if len(data) > maxFile {
		return nil, errors.New("the file is larger than 1 MiB: give the file that age-keygen wrote")
	}
	identities, err := age.ParseIdentities(strings.NewReader(human.DecodeText(data)))
	if err != nil {
		return nil, fmt.Errorf("%w: expected a file as age-keygen writes it, with each secret key, AGE-SECRET-KEY-…, on a line without spaces. "+
			"Keys of SSH and of plugins are not supported. If the file has a passphrase, give <(age -d FILE)", err)
	}
	return identities, nil
}
