package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/archive"
)

// This file checks the snapshots of a place for "keelson backup verify".

// listSnapshots returns the snapshots to check, the oldest first.
func (c *verifyCommand) listSnapshots(ctx context.Context) ([]backup.Backup, error) {
	if c.source.timeline != "" {
		return nil, nil
	}
	all, err := c.source.place.(backup.Target).List(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list the snapshots: %w", err)
	}
	backup.Sort(all)
	return all, nil
}

// verifySnapshots prints a line for each snapshot. An error means that the place could not be read.
func (c *verifyCommand) verifySnapshots(ctx context.Context, all []backup.Backup) error {
	for _, b := range all {
		c.out.bar.set("reading " + b.Name())
		stored, err := c.source.place.(backup.Target).Open(ctx, b.Name())
		var proved bool
		var fault error
		if err == nil {
			r := &firstFailure{Reader: stored}
			proved, fault = c.checkSnapshot(r, b)
			err = errors.Join(r.err, stored.Close())
		}
		switch {
		case errors.Is(err, fs.ErrNotExist): // it has expired meanwhile
			continue
		case err != nil:
			return err
		case fault != nil:
			c.fault("", fmt.Errorf("the snapshot %s was cut off or altered: %w", b.Name(), fault))
			continue
		}
		text := "its SHA-256 is right"
		if !proved {
			text = "its contents are not checked without its key"
		}
		c.result.Snapshots++
		c.out.print(struct {
			Snapshot string `json:"snapshot"`
			Checked  bool   `json:"checked"`
		}{b.Name(), proved}, fmt.Sprintf("snapshot %s: %s", b.Name(), text))
	}
	return nil
}

func (c *verifyCommand) checkSnapshot(r io.Reader, b backup.Backup) (proved bool, fault error) {
	switch {
	case !b.Encrypted:
		return true, etcdfile.VerifyHash(r)
	case len(c.identities) == 0:
		if !c.checksumsOnly {
			c.locked = cmp.Or(c.locked, archive.ErrNoIdentity)
		}
		return false, backup.CheckEncrypted(r)
	}
	plain, err := age.Decrypt(r, c.identities...)
	if errors.As(err, new(*age.NoIdentityMatchError)) {
		c.locked = cmp.Or(c.locked, fmt.Errorf("%w (the snapshot %s)", archive.ErrWrongKey, b.Name()))
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return true, etcdfile.VerifyHash(plain)
}

// firstFailure records the first read error, so that an outage is not reported as a bad snapshot.
type firstFailure struct {
	io.Reader
	err error
}

func (r *firstFailure) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != io.EOF {
		r.err = cmp.Or(r.err, err)
	}
	return n, err
}
