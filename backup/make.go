package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keelson-io/keelson/internal/lineage"
)

// Snapshot is the content of a new backup.
type Snapshot struct {
	io.ReadCloser
	// Size is the length in bytes. Revision is the last revision in the snapshot.
	Size, Revision int64
	// Lineage is that of the snapshot's store. Optional.
	Lineage *lineage.Lineage
	// Taken dates the backup. The snapshot has every write that was acknowledged by then. The default is Maker.Now.
	Taken time.Time
}

// Made is the result of a successful backup.
type Made struct {
	Backup
	// Removed lists the old backups that were removed.
	Removed []Backup
	// Locked lists the old backups that a lock in the bucket still protects. Their removal is retried after the next backup.
	Locked []Backup
	// Former lists the backups from before a restore, with the highest revision first. They stay until they are Accepted.
	Former []Backup
	// Left is the error, if any, from removing incomplete or old backups. The new backup is still valid.
	Left error

	sum [sha256.Size]byte // of the stored file
}

// Maker makes backups. Target, Cluster and Now are required.
type Maker struct {
	Target  Target
	Cluster uint64
	Keep    Keep
	// Interval is the usual time between two backups. A much longer gap may be a jump of the clock. If it is 0, the backups suggest one.
	Interval time.Duration
	// Recipients are public keys of age, as for --backup-recipient. If there are any, the backup is encrypted to them.
	Recipients []string
	// Now returns the wall clock time.
	Now func() time.Time
	// Altered names the corrupt backups. If Keep is set, Make removes these backups and does not count them towards Keep.Count.
	Altered []string
	// Progress, if set, is called after each read and each removal.
	Progress func()

	// discarding, if set, is called before Make tries to remove its new backup.
	discarding func(name string)
}

// Sweep removes incomplete backups. Call it before checking free space, because an incomplete backup may be as large as a full one.
func (m *Maker) Sweep(ctx context.Context) error { return cause(ctx, m.Target.Sweep(ctx, m.Cluster)) }

// Make stores a snapshot, verifies it and applies the retention policy. It does not close the snapshot.
func (m *Maker) Make(ctx context.Context, s *Snapshot) (*Made, error) {
	made := &Made{Backup: Backup{Cluster: m.Cluster, Time: cmp.Or(s.Taken, m.Now()).UTC().Truncate(time.Millisecond), Revision: s.Revision, Size: s.Size}}
	var content io.Reader = s
	made.Encrypted = len(m.Recipients) > 0
	if made.Encrypted {
		var err error
		if content, made.Size, err = encrypted(s, m.Recipients); err != nil {
			return nil, err
		}
	}
	// The lineage is stored first. In the other order, a crash in between would leave a backup that can be judged only by its revision.
	var err error
	if made.Point, err = putLineage(ctx, m.Target, made.Backup, s.Lineage); err != nil {
		return nil, cause(ctx, err)
	}
	sum, err := m.store(ctx, made.Backup, content)
	if err == nil {
		err = m.verify(ctx, made.Backup, sum)
	}
	if err != nil {
		discardErr := m.discard(ctx, made.Backup, err)
		return nil, errors.Join(err, discardErr)
	}
	copy(made.sum[:], sum)
	made.Left = m.removeOld(ctx, made, s.Lineage)
	return made, nil
}

// discard removes a corrupt or unreadable backup, so that it is not mistaken for the newest good one.
//
// It keeps a backup whose verification was cancelled, as by a change of the leader. That backup is complete. The next leader may have
// verified it by now, and may rely on it.
func (m *Maker) discard(ctx context.Context, b Backup, why error) error {
	onlyCancelled := ctx.Err() != nil && !errors.Is(why, ErrAltered)
	if onlyCancelled {
		return nil
	}
	if m.discarding != nil {
		m.discarding(b.Name())
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTime)
	defer cancel()
	return remove(ctx, m.Target, b)
}

// cleanTime is the timeout for removing a bad backup.
const cleanTime = 10 * time.Second

// store writes the content to the target and returns its SHA-256.
func (m *Maker) store(ctx context.Context, b Backup, content io.Reader) ([]byte, error) {
	sum := sha256.New()
	r := io.TeeReader(progressReader{content, m.progress}, sum)
	if err := m.Target.Put(ctx, b, io.LimitReader(r, b.Size)); err != nil {
		return nil, cause(ctx, err)
	}
	if b.Encrypted {
		// Nobody decrypts the backup here, so nothing else would notice a missing end.
		if n, err := io.Copy(io.Discard, content); err != nil || n > 0 {
			return nil, cmp.Or(err, errUnsent)
		}
	}
	return sum.Sum(nil), nil
}

// verify reads a backup back, and returns ErrAltered unless it has the SHA-256 of the bytes that were sent.
func (m *Maker) verify(ctx context.Context, b Backup, sum []byte) error {
	stored, err := m.Target.Open(ctx, b.Name())
	if err != nil {
		return fmt.Errorf("read it back: %w", cause(ctx, err))
	}
	defer stored.Close()
	read := sha256.New()
	n, err := io.Copy(read, progressReader{stored, m.progress})
	if err != nil {
		return fmt.Errorf("read it back: %w", cause(ctx, err))
	}
	if n != b.Size || !bytes.Equal(read.Sum(nil), sum) {
		return fmt.Errorf("%w: %s", ErrAltered, b.Name())
	}
	return nil
}

// Preview returns what Make would do with a snapshot, if the target has the listed backups. It uses only the snapshot's revision and
// lineage, and may read the lineages of other backups. It knows of no locks.
func (m *Maker) Preview(ctx context.Context, listed []Backup, s *Snapshot) *Made {
	made := &Made{Backup: Backup{Cluster: m.Cluster, Time: m.Now().UTC().Truncate(time.Millisecond), Revision: s.Revision, Encrypted: len(m.Recipients) > 0}}
	if m.Keep == (Keep{}) {
		return made
	}
	v, err := m.decide(ctx, made.Backup, s.Lineage, listed)
	made.Removed = v.surplus
	made.Former = v.former
	made.Left = cmp.Or(err, v.aheadError())
	return made
}

// removeOld removes the backups that the retention policy does not keep. The new backup must have been verified.
func (m *Maker) removeOld(ctx context.Context, made *Made, l *lineage.Lineage) error {
	if m.Keep == (Keep{}) {
		return nil
	}
	all, err := m.Target.List(ctx)
	if err != nil {
		return fmt.Errorf("find old backups to remove: %w", cause(ctx, err))
	}
	v, err := m.decide(ctx, made.Backup, l, all)
	if err != nil {
		return err
	}
	if l != nil {
		defer removeStrays(ctx, m.Target, made.Backup)
	}
	made.Former = v.former
	var first error
	failed := 0
	for _, old := range v.surplus {
		err := remove(ctx, m.Target, old)
		switch {
		case err == nil:
			made.Removed = append(made.Removed, old)
		case errors.Is(err, ErrLocked):
			made.Locked = append(made.Locked, old)
		default:
			// The error may affect only this backup. Try the others, unless ctx has ended.
			first = cmp.Or(first, fmt.Errorf("remove %s: %w", old.Name(), cause(ctx, err)))
			failed++
			if ctx.Err() != nil {
				return first
			}
			continue
		}
		m.progress()
	}
	switch {
	case failed > 1:
		return fmt.Errorf("%w; %d more could not be removed", first, failed-1)
	case first != nil:
		return first
	}
	return v.aheadError()
}

// cause returns the reason why ctx ended, if ctx has ended and err is not nil. Otherwise it returns err.
func cause(ctx context.Context, err error) error {
	if ctx.Err() != nil && err != nil {
		return context.Cause(ctx)
	}
	return err
}

func (m *Maker) progress() {
	if m.Progress != nil {
		m.Progress()
	}
}

// progressReader calls progress after each read that returns data.
type progressReader struct {
	from     io.Reader
	progress func()
}

func (r progressReader) Read(b []byte) (int, error) {
	n, err := r.from.Read(b)
	if n > 0 {
		r.progress()
	}
	return n, err
}
