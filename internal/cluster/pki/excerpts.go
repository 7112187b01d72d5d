package pki

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file keeps the record's public part in the destination of the backup. A server applies the excerpts that it finds at its
// start, because its directory may be an old copy. It only reports those that appear later, which may come from a clone of the cluster.

const (
	excerptFolder, excerptSuffix = "revocations/v1/", ".json"

	// A keeper compares its record with the backup after each change, and every backupInterval.
	backupInterval = 5 * time.Minute
	// backupPatience is how long a start or a stop waits for a destination that hangs.
	backupPatience = 3 * time.Second
	// listings is how often a reader begins again if a server replaces a file meanwhile.
	listings = 3
)

// backupRetry is the pause after a comparison has failed.
var backupRetry = wait.Backoff{First: time.Second, Max: 15 * time.Second}

// damagedExcerpt is the error of a file that cannot be decoded.
type damagedExcerpt struct {
	file  string
	cause error
}

func (d *damagedExcerpt) Error() string { return fmt.Sprintf("%s is damaged (%v)", d.file, d.cause) }

func excerptName(e *trust.Excerpt) string { return excerptFolder + e.ID() + excerptSuffix }

// Excerpts are the excerpts of one place.
type Excerpts = []*trust.Excerpt

// ReadExcerpts returns the excerpts in a place. With an error it still returns those that it could read.
func ReadExcerpts(ctx context.Context, place destination.Target) (Excerpts, error) {
	all, err := readExcerpts(ctx, place)
	if errors.As(err, new(*damagedExcerpt)) {
		err = fmt.Errorf("%w: put an intact copy there, or remove the file", err)
	}
	return all, err
}

// readExcerpts gives no advice, because the keeper has a plan.
func readExcerpts(ctx context.Context, place destination.Target) (all Excerpts, err error) {
	for range listings {
		if all, err = readExcerptsOnce(ctx, place); !errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	return all, err
}

func readExcerptsOnce(ctx context.Context, place destination.Target) (all Excerpts, _ error) {
	var names []string
	err := destination.ListObjects(ctx, place, excerptFolder, func(name string, _ int64) {
		if strings.HasSuffix(name, excerptSuffix) {
			names = append(names, name)
		}
	})
	var damage error
	for _, name := range names {
		text, unread := place.ReadObject(ctx, name, 0, maxMessage)
		if unread != nil {
			return all, unread
		}
		if e, err := trust.DecodeExcerpt(text); err == nil {
			all = append(all, e)
		} else {
			damage = &damagedExcerpt{place.String() + name, err}
		}
	}
	return all, cmp.Or(err, damage)
}

// Heed applies excerpts to the directory of a stopped server.
func (d *Dir) Heed(excerpts Excerpts) error {
	r := d.record.Clone()
	if r.Heed(excerpts); r.Encode() == d.record.Encode() {
		return nil
	}
	return (&writer{identity: d.identity, dir: d.path}).writeRecord(r) // the server derives the other files when it starts
}

// Foresee returns warnings about what Heed would do, apart from revoking certificates. It changes nothing.
func (d *Dir) Foresee(excerpts Excerpts) (warnings []string) {
	r := d.record.Clone()
	r.Heed(excerpts)
	if len(r.Staying()) < len(d.record.Staying()) {
		warnings = append(warnings, "the backup shows the eviction of "+trust.Names(r.Leaving())+", and the restore applies it")
	}
	if c, missing := missingCA(r, excerpts); missing {
		warnings = append(warnings, c.Text+". After the restore, keelson status says how to get a CA that works")
	}
	return warnings
}

// missingCA returns the condition of a record that has missed a rotation, without its plan.
func missingCA(r *trust.Record, excerpts Excerpts) (_ condition.Condition, missing bool) {
	newer := r.MissingCA(excerpts)
	if newer == nil && !r.Stranded() {
		return condition.Condition{}, false
	}
	name, effect := "the newer CA", "the clients that have certificates of that CA"
	if newer != nil {
		name += " " + trust.DescribeCA(newer)
	}
	if r.Stranded() {
		effect = "all clients, because its own CA is retired"
	}
	return condition.Condition{
		Name: condition.CAMissing,
		Text: "the backup shows a CA rotation that this machine has missed. The machine lacks " + name + ", and refuses " + effect,
	}, true
}

// backupState is what a keeper knows of the backup's destination.
type backupState struct {
	excerpts atomic.Pointer[Excerpts]
	// unheeded has the excerpts that appeared while the server ran, and that said more than its record.
	unheeded atomic.Pointer[Excerpts]
	// failure is nil unless two comparisons in a row have failed.
	failure atomic.Pointer[error]
	changed chan struct{}
	// heard is closed when the first reading has ended.
	heard chan struct{}

	// Only keepBackup uses these. saved is the ID of the last excerpt that was known to be there. caughtUp is set by the first whole reading.
	saved    string
	caughtUp bool
}

// AwaitBackup returns when the keeper has applied the backup's revocations, or has failed to read them. It waits only briefly.
func (k *Keeper) AwaitBackup(ctx context.Context) {
	if k.o.Backup == nil {
		return
	}
	select {
	case <-k.backup.heard:
	case <-ctx.Done():
	case <-time.After(backupPatience):
		k.o.Logger.Warn("the backup's destination is slow, so the server starts before it has read the revocations there")
	}
}

// keepBackup compares the record with the backup until ctx ends. It then still saves a last change.
func (k *Keeper) keepBackup(ctx context.Context) {
	for failures := 0; ; {
		pause := backupInterval
		if err := k.compareWithBackup(ctx); err == nil {
			failures = 0
			k.backup.failure.Store(nil)
		} else {
			if failures++; failures > 1 && ctx.Err() == nil {
				k.backup.failure.Store(&err)
			}
			pause = backupRetry.Pause(failures)
		}
		if !k.awaitUnsaved(ctx, pause) {
			break
		}
	}
	if k.excerptUnsaved() {
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), backupPatience)
		defer cancel()
		if err := k.compareWithBackup(last); err != nil {
			k.o.Logger.Warn("the backup may lack the last revocations", "error", err)
		}
	}
}

// awaitUnsaved returns true after the pause, or when the record's public part has changed. It returns false when ctx ends.
func (k *Keeper) awaitUnsaved(ctx context.Context, pause time.Duration) bool {
	for due := time.After(pause); ctx.Err() == nil; {
		select {
		case <-ctx.Done():
		case <-due:
			return true
		case <-k.backup.changed:
			if k.excerptUnsaved() {
				return true
			}
		}
	}
	return false
}

// ownExcerpt returns the excerpt that this machine should save, and the CA to sign it. It returns nil if there is none.
func (k *Keeper) ownExcerpt() (*trust.Excerpt, *trust.Signer) {
	r := k.known.Load()
	e := r.Excerpt()
	if e == nil {
		return nil, nil
	}
	ca, err := r.Unseal(k.keyID, k.seal)
	if err != nil { // this machine is leaving, or Failure reports the missing key. The other machines save the excerpt
		return nil, nil
	}
	return e, ca
}

func (k *Keeper) excerptUnsaved() bool {
	own, _ := k.ownExcerpt()
	return own != nil && own.ID() != k.backup.saved
}

// compareWithBackup heeds the excerpts that were there at the start, and adds the server's own if it is missing.
func (k *Keeper) compareWithBackup(ctx context.Context) error {
	found, unread := readExcerpts(ctx, k.o.Backup)
	if unread == nil || len(found) > 0 {
		k.backup.excerpts.Store(&found)
		if !k.backup.caughtUp {
			k.heed(found)
			k.backup.caughtUp = unread == nil
		}
		k.backup.unheeded.Store(new(k.known.Load().Lacks(found)))
	}
	if !wait.Closed(k.backup.heard) {
		close(k.backup.heard)
	}
	own, ca := k.ownExcerpt()
	if own == nil || unread != nil && !errors.As(unread, new(*damagedExcerpt)) {
		return unread
	}
	if !slices.ContainsFunc(found, func(e *trust.Excerpt) bool { return e.ID() == own.ID() }) {
		text, err := own.Sign(ca)
		if err == nil {
			err = k.o.Backup.PutObject(ctx, excerptName(own), text)
		}
		if err != nil {
			return err
		}
		for _, old := range found {
			if own.Covers(old) && !slices.Contains(*k.backup.unheeded.Load(), old) {
				_ = k.o.Backup.RemoveObject(ctx, excerptName(old)) // a file that stays, as under Object Lock, does no harm
			}
		}
		if unread != nil { // the damaged file may have been this one
			_, unread = readExcerpts(ctx, k.o.Backup)
		}
	}
	k.backup.saved = own.ID()
	return unread
}

func (k *Keeper) heed(excerpts Excerpts) {
	old := k.known.Load()
	r := old.Clone()
	if r.Heed(excerpts); r.Encode() != old.Encode() {
		k.o.Logger.Info("the backup has revocations that this machine lacked, and the server applies them")
		_ = k.learn(r) // r has the server's own CAs
	}
}

// checkBackup returns the conditions that follow from the backup.
func (k *Keeper) checkBackup(r *trust.Record) (found []condition.Condition) {
	if c, missing := missingCA(r, *cmp.Or(k.backup.excerpts.Load(), new(Excerpts))); missing {
		c.Plan = k.recoverCA(r)
		found = append(found, c)
	}
	if foreign := r.Lacks(*cmp.Or(k.backup.unheeded.Load(), new(Excerpts))); len(foreign) > 0 {
		found = append(found, condition.Condition{
			Name: condition.BackupFailing,
			Text: fmt.Sprintf("%s%s revokes a certificate, retires a CA or evicts a machine, and this server has not heard of that from its cluster. "+
				"The server applies the file at its next start", k.o.Backup, excerptName(foreign[0])),
			Plan: settleForeignExcerpt(k.o.Backup.String() + excerptName(foreign[0])),
		})
	} else if err := k.backup.failure.Load(); err != nil && !errors.As(*err, new(*destination.NotMountedError)) { // that is backup_unmounted
		found = append(found, k.backupFails(*err))
	}
	return found
}

// backupFails returns the condition for an error of compareWithBackup. It speaks of revocations only if it has read their file.
func (k *Keeper) backupFails(err error) condition.Condition {
	c := condition.Condition{Name: condition.BackupFailing}
	if damaged, ok := errors.AsType[*damagedExcerpt](err); ok {
		c.Text = "the list of revoked certificates in the backup cannot be used: " + err.Error()
		c.Plan = remedy.If("you have an intact copy", remedy.PutBack(damaged.file)).OrIf("you have none", remedy.MoveAway(damaged.file))
		return c
	}
	c.Text, c.Plan = "the backup's destination cannot be used: "+err.Error(), diagnose.Place(k.o.Backup.String(), err)
	return c
}
