package setupcmd

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster/pki"
)

// This file has "keelson init --empty" on a machine that is set up, and whose server has lost its data.

// beginEmpty is for a command line without settings, which leaves keelson.yaml as it is.
func (c *initCommand) beginEmpty(ctx context.Context) error {
	switch allowed, err := c.allowEmpty(ctx); {
	case err != nil:
		return err
	case !allowed:
		return errors.New("the server has data, which is never overwritten. To delete its keys, see docs/set-up/systemd.md#begin-again-with-an-empty-store")
	}
	self := c.keys.Self()
	r := result{Changed: !c.dryRun, Name: self.Name, ClientURL: self.ClientURL, PeerURL: self.PeerURL, ConfigFile: c.place.ConfigFile, Settings: c.earlier.text}
	if c.dryRun {
		return c.p.Result(r, "The server has no data, and would be allowed to begin an empty store. Nothing was changed.")
	}
	return c.p.Result(r, "The server may now begin an empty store. It still waits if it finds a backup, or a member with data: see keelson status --local.")
}

// allowEmpty gives the permission to a server that has no data. It reports whether the server has none.
func (c *initCommand) allowEmpty(ctx context.Context) (hasNone bool, _ error) {
	opts, err := c.launch.Options()
	if err != nil {
		return false, err
	}
	if has, err := (restore.Target{Flags: &opts}).HasData(ctx); has || err != nil {
		return false, err
	}
	if c.dryRun {
		return true, nil
	}
	return true, pki.AllowBeginning(c.place.PKIDir)
}
