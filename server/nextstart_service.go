package server

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file tests the next start of a service for a command, which also sees a server that is stopped.

// NextStart is the next start of a service, with the settings that its unit has now. The caller is a command, which has other
// variables, another working directory, and none of the credentials that systemd passes on.
type NextStart struct {
	Options config.Options
	// File has those settings.
	File string
	// Getenv returns the service's variables.
	Getenv func(string) string
	// Runs is set while the server runs, and so holds its ports and its data.
	Runs bool
}

// Obstacles returns the reasons for which that start would fail. It reads files as a start does, and changes nothing.
func (n NextStart) Obstacles(ctx context.Context) []condition.Condition {
	o := &n.Options
	if !n.Runs && o.PKIDir != "" { // a running keeper reports its files itself
		if plan, err := pki.CheckStart(o.PKIDir, o.Machine); hasLostDisk(o, err) {
			return []condition.Condition{n.lostDisk(ctx)}
		} else if err != nil {
			return selfcheck.RestartUnsafe("the next start would fail: "+err.Error(), plan).Against
		}
	}
	var held config.URLs
	if n.Runs {
		held = listenURLs(o)
	}
	if err := cmp.Or(n.readFiles(), checkAddresses(held, listenURLs(o))); err != nil {
		edited := *o
		edited.ConfigFile = n.File // the plan names it
		return []condition.Condition{startFails(&edited, err)}
	}
	if !n.Runs && o.HasFiles() && filepath.IsAbs(o.DataDir) {
		return selfcheck.StoppedDirectory(ctx, o).Against
	}
	return nil
}

// readFiles returns nil if a command does not see the files and the credentials as the service does.
func (n NextStart) readFiles() error {
	o := &n.Options
	ofService := func(path string) bool {
		return !filepath.IsAbs(path) || isPipe(path) || strings.HasPrefix(path, "/run/credentials/")
	}
	witnessAt, _ := o.WitnessDestination() // the options have been checked
	bucket, inS3 := destination.FirstS3(o.BackupDestination(), witnessAt)
	if inS3 && bucket.Access().S3.CredentialsFile == "" || slices.ContainsFunc(filesOf(o), ofService) {
		return nil
	}
	s := &setup{opts: *o, logger: slog.New(slog.DiscardHandler)}
	if _, err := s.readForServer(); err != nil {
		return err
	}
	return s.network().ReadTLS()
}

// hasLostDisk reports whether a server from keelson init or keelson join has neither keys nor data. err is that of its --pki-dir.
func hasLostDisk(o *config.Options, err error) bool {
	if !errors.Is(err, pki.ErrNotSetUp) || o.ConfigFile == "" || !o.HasFiles() {
		return false
	}
	_, err = os.Lstat(datadir.MemberDir(o.DataDir))
	return errors.Is(err, fs.ErrNotExist)
}

// lostDisk returns the condition for hasLostDisk. A disk that is only unmounted looks the same, so no way deletes anything.
func (n NextStart) lostDisk(ctx context.Context) condition.Condition {
	o := &n.Options
	c := condition.Condition{Name: condition.StorageFailing, Text: "the server has no data in " + o.DataDir + ", and no keys in " + o.PKIDir}
	mounts := disk.ReadMountTable()
	for _, point := range mounts.Wanted {
		if disk.PathWithin(disk.ResolvePath(o.DataDir), point) && !mounts.Has(disk.ResolvePath(point)) && point != "/" {
			c.Text += ". Nothing is mounted at " + point + ", although /etc/fstab lists it"
			c.Plan = remedy.Do(remedy.Run("mount that disk, or the one that replaces it", "mount", point))
			return c
		}
	}
	place := o.BackupDestination().WithGetenv(n.Getenv)
	if !place.IsSet() || o.StandbyOf != "" {
		return c
	}
	others, err := otherMembersIn(ctx, place, o)
	if err != nil {
		c.Text += ". Its backup cannot be read: " + err.Error()
		return c
	}
	words := []string{"init", "--from=" + place.Absolute().String()}
	if len(o.BackupRecipients) > 0 && o.BackupIdentityFile == "" {
		words = append(words, "--backup-identity-file=KEY_FILE")
	}
	restoring := remedy.Run("restore the backup, once lsblk -f has shown that the disk is not merely unmounted", remedy.Keelson(selfcheck.SetUpDir(o), words...)...).
		Noting("Add --ca with your copy of " + config.PKISignerFile + ", or else each client needs a new certificate")
	if len(others) == 0 {
		c.Plan = remedy.Do(restoring)
		return c
	}
	c.Text += ". By its backup, the data is also on " + remedy.List(others)
	invite := remedy.Run("get the command that adds this machine again", "keelson", "member", "invite").On(others[0])
	c.Plan = remedy.Do(invite.Noting("Run that command here, with --name="+o.Name)).
		OrIf("all members have lost their data", restoring).Losing("the writes that the backup lacks")
	return c
}

// otherMembersIn returns the names of the other members that a continuous backup records. They may have newer data than the backup.
func otherMembersIn(ctx context.Context, place destination.Destination, o *config.Options) (names []string, _ error) {
	const patience = 5 * time.Second
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	opened, err := place.Open()
	if err != nil {
		return nil, err
	}
	catalog, err := archive.List(ctx, opened)
	if err != nil {
		return nil, err
	}
	backup, err := catalog.Choose(o.BackupStore)
	if err != nil {
		return nil, err
	}
	mark, err := backup.ReadMark(ctx)
	for _, m := range mark.Members {
		if m.Name != "" && m.Name != o.Name {
			names = append(names, human.Escape(m.Name))
		}
	}
	return names, err
}
