package source

import (
	"bufio"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"syscall"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

// This file opens a snapshot file that may be encrypted with age.
//
// An encrypted snapshot is decrypted into a temporary file, which is unlinked before the first byte is written. So no decrypted data
// stay behind, even after kill -9.

var (
	// errSnapshotNoIdentity means that a snapshot is encrypted, and no key was given.
	errSnapshotNoIdentity = errors.New("the snapshot is encrypted: give the file with the secret key as --backup-identity-file")
	// errSnapshotWrongKey means that a snapshot is encrypted for other keys than those given.
	errSnapshotWrongKey = errors.New("the snapshot is encrypted for another key: --backup-identity-file must have the secret key of a --backup-recipient of that time")

	errPassphrase = errors.New("the snapshot is encrypted with a passphrase: decrypt it with age -d")
)

// decryptOptions say how a file is opened.
type decryptOptions struct {
	etcdfile.Options
	// Identities returns the secret keys. It is called only for an encrypted file. It may be nil.
	Identities func() ([]age.Identity, error)
	// TempDir is the directory for the decrypted copy. The default is TMPDIR.
	TempDir string
}

// openMaybeEncrypted is like etcdfile.Open, but also takes what age writes: in binary or armored, with a snapshot or a gzip file inside.
// The error for a file that was cut off or altered is etcdfile.ErrDamaged.
func openMaybeEncrypted(ctx context.Context, path string, o decryptOptions) (*etcdfile.File, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	head := make([]byte, len(armor.Header))
	n, _ := file.ReadAt(head, 0) // etcdfile.Open reports a file that cannot be read
	var from io.Reader = file
	switch {
	case string(head) == armor.Header:
		from = armor.NewReader(file)
	case !bytes.HasPrefix(head[:n], []byte("age-encryption.org/")):
		return etcdfile.Open(path, o.Options)
	}
	f, err := openEncrypted(ctx, from, o)
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	return f, nil
}

func openEncrypted(ctx context.Context, from io.Reader, o decryptOptions) (*etcdfile.File, error) {
	plain, err := decrypt(from, o)
	if err != nil {
		return nil, err
	}
	out, err := os.CreateTemp(o.TempDir, "keelson-decrypted-*.db")
	if err != nil {
		return nil, err
	}
	if err = os.Remove(out.Name()); err == nil {
		err = copyAll(ctx, out, plain)
	}
	if errors.Is(err, syscall.ENOSPC) {
		err = fmt.Errorf("there is not enough space to decrypt it in %s; set TMPDIR to another directory: %w", cmp.Or(o.TempDir, os.TempDir()), err)
	}
	if err != nil {
		return nil, errors.Join(err, out.Close())
	}
	f, err := etcdfile.FromFile(out, o.Options)
	if err != nil {
		return nil, errors.Join(cmp.Or(errors.Unwrap(err), err), out.Close()) // without the name of the temporary file
	}
	return f, nil
}

// decrypt returns a reader of the database.
func decrypt(from io.Reader, o decryptOptions) (_ io.Reader, err error) {
	var identities []age.Identity
	if o.Identities != nil {
		if identities, err = o.Identities(); err != nil {
			return nil, err
		}
	}
	if len(identities) == 0 {
		return nil, errSnapshotNoIdentity
	}
	plain, err := age.Decrypt(from, identities...)
	if other, ok := errors.AsType[*age.NoIdentityMatchError](err); ok {
		if slices.Contains(other.StanzaTypes, "scrypt") {
			return nil, errPassphrase
		}
		return nil, errSnapshotWrongKey
	}
	if err != nil {
		return nil, markDamaged(err)
	}
	peeked := bufio.NewReader(plain)
	mark, err := peeked.Peek(2)
	if err != nil {
		return nil, markDamaged(err)
	}
	if string(mark) != "\x1f\x8b" {
		return peeked, nil
	}
	unpacked, err := gzip.NewReader(peeked)
	return unpacked, markDamaged(err)
}

// copyAll copies until from or ctx ends.
func copyAll(ctx context.Context, to io.Writer, from io.Reader) error {
	const step = 4 << 20
	for done := int64(0); done <= etcdfile.UnpackLimit; done += step {
		if err := ctx.Err(); err != nil {
			return err
		}
		if n, err := io.Copy(to, io.LimitReader(from, step)); err != nil || n < step {
			return markDamaged(err)
		}
	}
	return fmt.Errorf("it unpacks to more than %d bytes", int64(etcdfile.UnpackLimit))
}

// markDamaged marks an error as etcdfile.ErrDamaged, unless it is nil or comes from a disk.
func markDamaged(err error) error {
	if _, disk := errors.AsType[*fs.PathError](err); err == nil || disk {
		return err
	}
	return fmt.Errorf("%w: it cannot be decrypted: %v", etcdfile.ErrDamaged, err)
}
