package rewind

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"os"
)

// spoolMemory is how many bytes of values a spool keeps in memory.
const spoolMemory = 32 << 20

// spoolKeyBytes selects AES-256.
const spoolKeyBytes = 32

// spool holds the values of a plan until they are written. What does not fit into memory goes to a temporary file without a name.
// That file is encrypted with a key that only this process has, because the values may come from an encrypted backup.
type spool struct {
	room int // bytes left in memory
	file *os.File
	aead cipher.AEAD
	end  int64
}

// keep stores the value of a step. It does not keep the slice.
func (s *spool) keep(step *Step, value []byte) error {
	if len(value) <= s.room {
		step.value = bytes.Clone(value)
		s.room -= len(value)
		return nil
	}
	if s.file == nil {
		if err := s.create(); err != nil {
			return explainSpool(err)
		}
	}
	n, err := s.file.Write(s.aead.Seal(nil, s.nonce(s.end), value, nil))
	step.offset, step.spooled = s.end, true
	s.end += int64(n)
	return explainSpool(err)
}

func (s *spool) create() error {
	key := make([]byte, spoolKeyBytes)
	rand.Read(key)
	block, err := aes.NewCipher(key)
	if err != nil {
		return err
	}
	if s.aead, err = cipher.NewGCM(block); err != nil {
		return err
	}
	if s.file, err = os.CreateTemp("", "keelson-rewind-"); err != nil {
		return err
	}
	return os.Remove(s.file.Name())
}

func explainSpool(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("keep the old values in a temporary file: %w. Nothing was changed. Set TMPDIR to a directory with enough space for them, or give a longer prefix", err)
}

// nonce is unique for each value, because no two values have the same offset.
func (s *spool) nonce(offset int64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, s.aead.NonceSize()-8), uint64(offset))
}

// value returns the value of a step.
func (s *spool) value(step *Step) ([]byte, error) {
	if !step.spooled {
		return step.value, nil
	}
	value := make([]byte, step.Size+s.aead.Overhead())
	_, err := s.file.ReadAt(value, step.offset)
	if err == nil {
		value, err = s.aead.Open(value[:0], s.nonce(step.offset), value, nil)
	}
	if err != nil {
		return nil, fmt.Errorf("read the temporary file with the old values: %w", err)
	}
	return value, nil
}

func (s *spool) close() {
	if s.file != nil {
		_ = s.file.Close() // its content is no longer needed
	}
}
