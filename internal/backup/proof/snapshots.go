package proof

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
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
)

// Snapshot is a snapshot without a fault.
type Snapshot struct {
	Name string `json:"snapshot"`
	// Checked is false if the contents could not be read without a key.
	Checked bool `json:"checked"`
}

// verifySnapshots reports on each snapshot. An error means that the place could not be read.
func (c *prover) verifySnapshots(ctx context.Context, all []backup.Backup) error {
	if len(all) == 0 {
		return nil
	}
	marks, err := source.DamageMarks(ctx, c.Place)
	c.warnIfUnrecorded(err)
	for i, b := range all {
		c.Observer.Status("reading " + b.Name())
		stored, err := c.Place.Open(ctx, b.Name())
		var proved bool
		var fault error
		if err == nil {
			r := &firstFailure{Reader: stored}
			proved, fault = c.checkSnapshot(r, b)
			err = errors.Join(r.err, stored.Close())
		}
		// An operator may accept the damage of any snapshot but the last, which a restore would choose.
		damageAccepted := marks[source.AcceptedDamageMark(b)] && i < len(all)-1
		switch {
		case errors.Is(err, fs.ErrNotExist): // it has expired meanwhile
			continue
		case err != nil:
			return err
		case fault != nil && damageAccepted:
			c.accepted(fmt.Errorf("the snapshot %s was cut off or altered: %w", b.Name(), fault))
			continue
		case fault != nil:
			c.fault("", fmt.Errorf("the snapshot %s was cut off or altered: %w", b.Name(), fault))
			c.warnIfUnrecorded(c.Place.PutObject(ctx, source.DamageMark(b), []byte("\n")))
			continue
		}
		for _, mark := range []string{source.DamageMark(b), source.AcceptedDamageMark(b)} {
			if proved && marks[mark] {
				c.warnIfUnrecorded(c.Place.RemoveObject(ctx, mark))
			}
		}
		c.result.Snapshots++
		c.Observer.Snapshot(Snapshot{Name: b.Name(), Checked: proved})
	}
	return nil
}

func (c *prover) checkSnapshot(r io.Reader, b backup.Backup) (proved bool, fault error) {
	switch {
	case !b.Encrypted:
		return true, etcdfile.VerifyHash(r)
	case len(c.Identities) == 0:
		if !c.ChecksumsOnly {
			c.result.Locked = cmp.Or(c.result.Locked, archive.ErrNoIdentity)
		}
		return false, backup.CheckEncrypted(r)
	}
	plain, err := age.Decrypt(r, c.Identities...)
	if errors.As(err, new(*age.NoIdentityMatchError)) {
		c.result.Locked = cmp.Or(c.result.Locked, fmt.Errorf("%w (the snapshot %s)", archive.ErrWrongKey, b.Name()))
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
