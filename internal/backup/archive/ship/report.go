package ship

import (
	"context"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Only the server in charge reports the conditions of the continuous backup. Their causes are in the place, so the next server in charge
// finds them again.

// reviewBuried reports the timelines with writes that the store lacks. The index must be newer than the listing. Its lineage replaces
// that of the server's own timeline, which may lag.
//
// It first stores in notes what only this server's log can prove. A restore has no log, and must come to the same result.
func (s *Shipper) reviewBuried(ctx context.Context, store *archive.StoreBackup, own *archive.Timeline, ix *mvcc.Index) error {
	if err := s.noteClones(ctx, store, ix); err != nil {
		return err
	}
	own.Lineage = ix.Lineage()
	for _, t := range store.Buried(own) {
		// The timeline only looks buried if the log has its end.
		if !t.Noted(archive.Contained) && s.logContinues(ctx, t.End(), ix) == nil {
			if err := s.note(ctx, t, store.NewNote(t, archive.Contained)); err != nil {
				return err
			}
		}
	}
	buried := store.Buried(own)
	if len(buried) == 0 {
		s.opts.Conditions.Clear(condition.BuriedWrites)
		return nil
	}
	first := buried[0]
	text := own.Lineage.LossTo(first.Lineage).In("timeline "+first.ID.String()+" of the backup") + ". It reaches " + first.Reached.String()
	if len(buried) > 1 {
		text += ". More writes are buried in " + archive.DescribeLacked(own.Lineage, buried[1:])
	}
	c := condition.Condition{Name: condition.BuriedWrites, Text: text}
	if s.opts.Buried != nil {
		c.Plan = s.opts.Buried(store.ID, first.ID)
	}
	s.opts.Conditions.Set(c)
	return nil
}

// reportRival reports that another timeline was the newest one a short while ago. causes lists what cannot be cured while that lasts.
func (s *Shipper) reportRival(store *archive.StoreBackup, other *archive.Timeline, causes ...condition.Name) {
	s.update(func(st *state) { st.rival = true })
	c := condition.Condition{
		Name: condition.BackupRival, Causes: causes,
		Text: fmt.Sprintf("another server writes a diverged copy of this store (%s) to the same destination, or did so until recently: %s. "+
			"It may run on a copy of this machine or of its disk", store.ID, archive.Describe([]*archive.Timeline{other})),
	}
	if s.opts.Rival != nil {
		c.Plan = s.opts.Rival(s.opts.Place.String())
	}
	s.opts.Conditions.Set(c)
}

// EncryptionPlan returns the plan for a server that has no recipient, although the backup is encrypted.
func EncryptionPlan() remedy.Plan {
	recipient := remedy.Set("backup-recipient", "PUBLIC_KEY").Noting("PUBLIC_KEY is the age key that the backup was encrypted to, or a new one")
	return remedy.Do(recipient, remedy.Restart()).
		OrIf("new backups need no encryption", remedy.Set("backup-unencrypted", "true"), remedy.Restart())
}

func (s *Shipper) endRival() {
	s.update(func(st *state) { st.rival = false })
	s.opts.Conditions.Clear(condition.BackupRival)
}

// endReports is called while this server is not in charge.
func (s *Shipper) endReports() {
	s.endRival()
	s.opts.Conditions.Clear(condition.BuriedWrites)
	s.opts.Conditions.Clear(condition.BackupUnencrypted)
}

// checkEncryption returns an error if this server has no recipient, although the backup was encrypted. Otherwise a forgotten flag would
// upload the secrets in plain text. The store and the server's own timeline may be nil.
//
// A store without a backup follows the other stores of the place, because it may be one of them, restored from a snapshot. If the place has
// no store, it follows the snapshots.
func (s *Shipper) checkEncryption(ctx context.Context, catalog *archive.Catalog, store *archive.StoreBackup, own *archive.Timeline) (err error) {
	encrypted, what := false, "the continuous backup is"
	switch {
	case len(s.opts.Recipients) > 0 || s.opts.Unencrypted:
	case own != nil:
		encrypted = own.Encrypted()
	case store != nil:
		encrypted = store.Encrypted()
	case len(catalog.Stores) > 0 || s.opts.SnapshotsEncrypted == nil:
		encrypted = slices.ContainsFunc(catalog.Stores, (*archive.StoreBackup).Encrypted)
	default:
		what = "the snapshots in the destination are"
		if encrypted, err = s.opts.SnapshotsEncrypted(ctx); err != nil {
			return err
		}
	}
	if !encrypted {
		s.opts.Conditions.Clear(condition.BackupUnencrypted)
		return nil
	}
	c := condition.Condition{
		Name: condition.BackupUnencrypted,
		Text: what + " encrypted, but this server has no key to encrypt for, so it uploads nothing",
		Plan: EncryptionPlan(),
	}
	s.opts.Conditions.Set(c)
	return c
}
