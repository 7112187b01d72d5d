package process

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// directoryProof looks at what lies beside the database and the Raft log, as a start does. The store examines those two.
type directoryProof struct{ datadir.Dirs }

func (d directoryProof) prove(context.Context, condition.Effort) condition.Evidence {
	c, err := d.Inspect()
	if err == nil {
		err = checkNotes(c)
	}
	switch found := store.Obstacle(err); {
	case found != nil:
		return condition.KeptUnless(found...)
	case err != nil:
		return restartUnsafe("the next start would not serve this data: "+err.Error(),
			"If that file was put there by mistake, move it away. Otherwise see docs/emergencies/does-not-start.md")
	}
	path := datadir.Lineage.In(d.DataDir)
	if data, err := os.ReadFile(path); err == nil && lineage.DecodePending(data).Lineage == nil {
		return restartUnsafe(path+" is damaged, so the next start would ignore it", "Delete that file. The cluster needed it only until it had elected its first leader")
	}
	for _, dir := range []string{d.DataDir, c.RaftPath} {
		if mounts.OutOfInodes(dir) {
			return restartUnsafe("the disk of "+restore.Absolute(dir)+" has run out of inodes", "Delete other files on that disk. df -i shows how many are free")
		}
	}
	if mounts.InMemory(datadir.Database.In(d.DataDir)) || mounts.InMemory(c.RaftPath) {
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
	return []condition.Condition{{
		Name: condition.WritesLost, Reason: reason.RaftLogCut,
		Text: "at startup, acknowledged writes were missing from the end of the Raft log, and the store has continued without them",
		Remedy: "Examine the disk. Restore a backup that has those writes. " +
			"To continue without them, log in to this server's machine and run: " +
			condition.Command("keelson", "member", "accept", "--data-dir="+restore.Absolute(d.DataDir)),
	}}
}

func restartUnsafe(text, remedy string) condition.Evidence {
	return condition.KeptUnless(condition.Condition{Name: condition.RestartUnsafe, Text: text, Remedy: remedy})
}
