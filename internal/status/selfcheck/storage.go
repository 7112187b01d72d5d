package selfcheck

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
)

// AddStorage adds the evidence about what lies under a store's log: the data directory, or the settings of Postgres.
func AddStorage(to *store.Offer, log store.Log, remedies *restore.Remedies) {
	if db, ok := log.(tunedDatabase); ok {
		to.Check(checkDurability(db))
	}
	if remedies.Flags.HasFiles() {
		dir := directoryProof{datastore.Dirs(remedies.Flags), remedies}
		to.Check(dir.checkLoss)
		to.Prove(condition.Restart, "the data directory", dir.prove)
	}
}

// StoppedDirectory tests whether the data directory of a stopped server would start it.
func StoppedDirectory(ctx context.Context, flags *config.Options) condition.Evidence {
	return directoryProof{Dirs: datastore.Dirs(flags)}.prove(ctx, condition.Full)
}

// directoryProof looks at what lies beside the database and the Raft log, as a start does. The store examines those two.
type directoryProof struct {
	datadir.Dirs
	remedies *restore.Remedies
}

func (d directoryProof) prove(context.Context, condition.Effort) condition.Evidence {
	c, err := d.Inspect()
	if err == nil {
		err = checkNotes(c)
	}
	switch found := store.Obstacle(err, []string{d.DataDir, d.WALDir}); {
	case found != nil:
		return condition.KeptUnless(found...)
	case err != nil:
		return RestartUnsafe("the next start would not serve this data: "+err.Error(), nil)
	}
	path := datadir.Lineage.In(d.DataDir)
	if data, err := os.ReadFile(path); err == nil && lineage.DecodePending(data).Lineage == nil {
		return RestartUnsafe(path+" is damaged, so the next start would ignore it",
			remedy.Do(remedy.MoveAway(restore.Absolute(path)).Noting("the cluster needed it only until it had elected its first leader")))
	}
	for _, dir := range []string{d.DataDir, c.RaftPath} {
		if disk.OutOfInodes(dir) {
			return RestartUnsafe("the disk of "+restore.Absolute(dir)+" has run out of inodes",
				remedy.Do(remedy.FreeSpace(restore.Absolute(dir)).Noting("each file takes an inode, and df -i shows how many are free")))
		}
	}
	if disk.IsInMemory(datadir.Database.In(d.DataDir)) || disk.IsInMemory(c.RaftPath) {
		return condition.Evidence{State: condition.NotSetUp, Text: "its files are in memory (tmpfs), so a reboot deletes them"}
	}
	return condition.KeptUnless()
}

// checkNotes returns why a start would refuse the directory, or set its data aside.
func checkNotes(c datadir.Contents) error {
	if _, err := datadir.FindDatabase(c.DataDir); err != nil {
		return err
	}
	if why := c.WhyWithheld(); why != "" {
		return errors.New(why)
	}
	if c.Has(datadir.Forcing) {
		return fmt.Errorf("%s says that --force-new-cluster was interrupted", datadir.Forcing.Beside(c.RaftPath))
	}
	return c.CheckReadable()
}

// checkLoss is a condition.Check. The Raft driver writes the note, and keelson member accept removes it.
func (d directoryProof) checkLoss(context.Context) []condition.Condition {
	if there, _ := datadir.Exists(datadir.Lost.In(d.DataDir)); !there {
		return nil
	}
	accept := remedy.Run("accept the loss", "keelson", "member", "accept", "--data-dir="+restore.Absolute(d.DataDir))
	return []condition.Condition{{
		Name: condition.WritesLost, Reason: reason.RaftLogCut,
		Text: "at startup, acknowledged writes were missing from the end of the Raft log, and the store has continued without them",
		Plan: remedy.If("a snapshot has those writes", d.remedies.From("SNAPSHOT")...).
			Losing("the writes since that start").
			OrIf("you can do without them", accept.Noting("a disk that has lost writes may do so again")).Losing("those writes"),
	}}
}

// RestartUnsafe returns the evidence that the next start would not serve.
func RestartUnsafe(text string, plan remedy.Plan) condition.Evidence {
	return condition.KeptUnless(condition.Condition{Name: condition.RestartUnsafe, Text: text, Plan: plan})
}

// tunedDatabase is a log in a database whose settings others choose.
type tunedDatabase interface {
	UnsafeSettings(context.Context) (off []string, _ error)
}

// settingsTime keeps a database that hangs from delaying the status. Other conditions report it.
const settingsTime = time.Second

// checkDurability returns the check for database_unsafe. While the database does not respond, its last result stands.
func checkDurability(db tunedDatabase) condition.Check {
	var found []condition.Condition
	return func(ctx context.Context) []condition.Condition {
		ctx, cancel := context.WithTimeout(ctx, settingsTime)
		defer cancel()
		if off, err := db.UnsafeSettings(ctx); err == nil {
			found = databaseUnsafe(off)
		}
		return found
	}
}

func databaseUnsafe(off []string) []condition.Condition {
	if !slices.Contains(off, "fsync") { // full_page_writes = off alone is safe on ZFS, and only the operator knows the file system
		return nil
	}
	var steps []remedy.Step
	for _, parameter := range off {
		steps = append(steps, remedy.SetDatabase(parameter, "on"))
	}
	return []condition.Condition{{
		Name: condition.DatabaseUnsafe, Plan: remedy.Do(steps...),
		Text: "Postgres runs with " + remedy.List(off) + " off, so a power failure can lose acknowledged writes, or corrupt the database",
	}}
}
