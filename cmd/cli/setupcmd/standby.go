package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/standby"
	"github.com/keelson-io/keelson/server/config"
)

// This file has the part of init for --standby-of.

func (c *initCommand) defineStandby(f *command.Flags) {
	o := &c.backup.Server
	f.Under("Flags for a standby", func() {
		f.Server("--standby-of URL[,URL…]", "replicate from this running etcd or Keelson, until keelson cutover", &o.StandbyOf)
		f.Server("--standby-cacert FILE", "the CA that signed the source's certificate", &o.StandbyCAFile)
		f.Server("--standby-cert FILE, --standby-key FILE", "a client's certificate and key for the source", &o.StandbyCertFile, &o.StandbyKeyFile)
	})
}

func (c *initCommand) checkStandbyFlags(f *command.Flags) error {
	o := &c.backup.Server
	if o.StandbyOf != "" && f.Given("from") {
		return command.UsageError("--standby-of and --from exclude each other: a standby begins empty, and copies its source by itself")
	}
	if name := f.FirstGiven("cacert", "cert", "key"); o.StandbyOf != "" && name != "" {
		return command.UsageError("--%s is for --from: give --standby-%s", name, name)
	}
	if err := o.ValidateStandby(); err != nil {
		return command.AsUsage(err)
	}
	return nil
}

// describeStandby always copies the source's files. They are deleted with the old source, and the server must still start then.
func (c *initCommand) describeStandby() error {
	o := &c.backup.Server
	if o.StandbyOf == "" {
		return nil
	}
	c.file.section("The source that this store copies and follows. After keelson cutover these lines have no effect, and may be removed.")
	c.file.set("standby-of", o.StandbyEndpoints())
	for _, f := range []struct{ key, path string }{
		{config.StandbyCA, o.StandbyCAFile}, {config.StandbyCert, o.StandbyCertFile}, {config.StandbyKey, o.StandbyKeyFile},
	} {
		if f.path == "" {
			continue
		}
		content, err := readLimited(f.path, maxSecret)
		if err != nil {
			return fmt.Errorf("--%s: %w", f.key, err)
		}
		c.file.set(f.key, c.addSecret(f.key, content))
		c.p.Note(fmt.Sprintf("The server gets a copy of %s: %s.", f.path, filepath.Join(c.place.SettingsDir, secretNames[f.key])))
	}
	return nil
}

// checkStandby examines the source with the server's copies of the files. shares is set if the store exists already, in Postgres.
func (c *initCommand) checkStandby(ctx context.Context, shares bool) error {
	o := etcdclient.Defaults()
	o.Endpoints, o.Machine = c.opts.StandbyEndpoints(), c.p.Machine
	o.FlagPrefix = "standby-"
	o.CAFile, o.CertFile, o.KeyFile = c.opts.StandbyCAFile, c.opts.StandbyCertFile, c.opts.StandbyKeyFile
	found, err := standby.Examine(ctx, o)
	if err != nil {
		return c.explainSource(err)
	}
	c.askForLimits(ctx, o)
	product := found.Product
	if product == "etcd" {
		product += " " + found.Version
	}
	c.p.Note(fmt.Sprintf("The source is %s with %s, and has %s at revision %d.", product, human.Count(found.Members, "member"), display.Bytes(found.Size), found.Revision))
	if p := c.backupPlace(); p.at.IsSet() && !shares {
		if has, err := c.hasBackup(ctx); err != nil {
			return err
		} else if has {
			return fmt.Errorf("%s holds a backup already, and a standby begins empty: give another destination as --backup-to", p.at)
		}
	}
	return nil
}

// explainSource names the caller's files in an error of standby.Examine, which knows only the copies.
func (c *initCommand) explainSource(err error) error {
	given := &c.backup.Server
	var names []string
	for copied, original := range map[string]string{
		c.opts.StandbyCAFile: given.StandbyCAFile, c.opts.StandbyCertFile: given.StandbyCertFile, c.opts.StandbyKeyFile: given.StandbyKeyFile,
	} {
		if copied != "" {
			names = append(names, copied, original)
		}
	}
	text := "--standby-of: " + strings.NewReplacer(names...).Replace(err.Error())
	if given.StandbyCertFile == "" && strings.Contains(given.StandbyEndpoints(), "s://") {
		text += "\nIf the source requires TLS, give --standby-cacert, --standby-cert and --standby-key"
	}
	return errors.New(text)
}
