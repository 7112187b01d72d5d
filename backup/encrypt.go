package backup

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
)

// An age file has a header, a nonce, and the content in chunks. Each chunk ends with a tag. Empty content has one chunk.
const ageNonce, ageChunk, ageTag = 16, 64 << 10, 16

// encrypted returns the snapshot as an age file, and the size of that file. It streams, so the size is computed in advance.
func encrypted(s *Snapshot, keys []string) (io.Reader, int64, error) {
	recipients, err := agekeys.Recipients(keys)
	if err != nil {
		return nil, 0, err
	}
	// Encrypt writes the header and the nonce at once. Their length depends only on the recipients.
	var start bytes.Buffer
	if _, err := age.Encrypt(&start, recipients...); err != nil {
		return nil, 0, err
	}
	chunks := max(1, (s.Size+ageChunk-1)/ageChunk)
	r, err := age.EncryptReader(io.LimitReader(s, s.Size), recipients...)
	return r, int64(start.Len()) + s.Size + chunks*ageTag, err
}

// CheckEncrypted checks what can be checked of an encrypted backup without the secret key: it is readable to its end, it has age's
// header, and its length fits a snapshot. It returns ErrAltered otherwise.
func CheckEncrypted(r io.Reader) error {
	const maxHeader = 64 << 10 // enough for the most recipients
	start, err := io.ReadAll(io.LimitReader(r, maxHeader))
	if err != nil {
		return err
	}
	rest, err := io.Copy(io.Discard, r)
	if err != nil {
		return err
	}
	header, err := age.ExtractHeader(bytes.NewReader(start))
	if err != nil {
		return fmt.Errorf("%w: it does not begin like an age file", ErrAltered)
	}
	sealed := int64(len(start)-len(header)-ageNonce) + rest
	chunks := (sealed + ageChunk + ageTag - 1) / (ageChunk + ageTag)
	// A snapshot has whole pages, whose size is a multiple of 512, and then its SHA-256.
	if (sealed-chunks*ageTag)%512 != sha256.Size {
		return fmt.Errorf("%w: it was cut off", ErrAltered)
	}
	return nil
}

// errUnsent means that the size of an age file was computed too low, so that its end was not stored.
var errUnsent = errors.New("backup: the encrypted snapshot is longer than expected")
