package setupcmd

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/server"
)

// This file has keelson init for a machine that has lost its keys and its data, and still has keelson.yaml. That file stays as it is.

// onlyRestores reports whether the command line says where the data or the CA comes from, and has no setting of the server.
func onlyRestores(f *command.Flags) bool {
	usual := []string{"from", "ca", "backup-identity-file", "yes", "dir", "dry-run", "write-out", "w", "json"}
	return f.FirstGiven("from", "ca") != "" && f.OnlyGiven(slices.Concat(usual, restoreFlags)...)
}

// keepSettings takes the place of plan.
func (c *initCommand) keepSettings(ctx context.Context) (err error) {
	if c.opts, err = c.launch.Options(); err != nil {
		return err
	}
	o := &c.opts
	if o.PKIDir != c.place.PKIDir || !o.HasFiles() || !filepath.IsAbs(o.DataDir) || o.StandbyOf != "" {
		if c.earlier.finished {
			return c.plan(ctx)
		}
		return c.refuseWithoutKeys(ctx)
	}
	c.keepsSettings = true
	c.place.DataDir = o.DataDir
	if err := installed.CheckLinks(o.DataDir, o.WALDir); err != nil {
		return err
	}
	c.self = server.SelfOf(o)
	if c.at, err = parseAddress(strings.TrimPrefix(c.self.ClientURL, "https://")); err != nil {
		return fmt.Errorf("advertise-client-urls: %w", err)
	}
	c.backup.Server.BackupS3 = o.BackupS3 // --from is in the server's bucket
	c.file.lines = []located{fixed(strings.TrimSuffix(c.earlier.text, "\n"))}
	return c.planFounder()
}

// writeLostFiles takes the place of write. The keys come last, because the server can start as soon as it has them.
func (c *initCommand) writeLostFiles(ctx context.Context) error {
	unlock, err := c.lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	if c.source.from != "" {
		if err := c.copyData(ctx); err != nil {
			return fmt.Errorf("--from: %w", err)
		}
	}
	c.founder.HasStore = true
	return c.founder.Found(ctx)
}
