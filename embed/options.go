package embed

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/move/kine/takeover"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/instance"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server/config"
)

// options validates c and converts it to server options. It makes Dir and --backup-to absolute, because the working directory may change later.
func (c *Config) options() (config.Options, error) {
	o, warnings, err := config.Parse(config.Input{Args: append(c.limitsOfKine(), c.Flags...)})
	t := c.TLS
	switch {
	case err != nil:
		return o, fmt.Errorf("read Flags: %w", err)
	case c.Memory == (c.Dir+c.Postgres != ""), c.Dir != "" && c.Postgres != "":
		return o, errors.New("set exactly one of Dir, Postgres and Memory")
	case o.DataDir+o.Datastore != "", !o.ClientTLS.Empty(), o.ClientTLS.AutoTLS, o.ListenClientURLs.String() != config.Default().ListenClientURLs.String():
		return o, errors.New("the store, the address and the certificate belong in the fields of Config, not in Flags")
	case t != TLS{} && (t.CertFile == "" || t.KeyFile == "" || t.CAFile == ""):
		return o, errors.New("TLS needs CertFile, KeyFile and CAFile")
	}
	if t.CertFile != "" { // detect a bad key pair now, before the takeover makes kine's table read-only
		_, err := tls.LoadX509KeyPair(t.CertFile, t.KeyFile)
		if err = cmp.Or(err, pemfile.Check(t.CertFile, t.KeyFile, t.CAFile, t.ClientCertFile)); err != nil {
			return o, fmt.Errorf("read CertFile and KeyFile, and the other files in TLS: %w", err)
		}
	}
	for _, w := range warnings {
		c.Logger.Warn(w.Text, "flag", w.Flag)
	}
	o.ClientTLS.CertFile, o.ClientTLS.KeyFile = t.CertFile, t.KeyFile
	if t.ClientCertFile != "" {
		o.ClientTLS.ClientCertAuth, o.ClientTLS.TrustedCAFile = true, t.CAFile
	}
	if dir := o.BackupDestination().Dir(); dir != "" {
		if o.BackupTo, err = filepath.Abs(dir); err != nil {
			return o, err
		}
	}
	switch {
	case c.Memory:
		o.Datastore, o.FromRevisionOne = config.DatastoreMemory, true
	case c.Postgres != "":
		if o.Datastore = c.Postgres; o.InMemory() {
			err = errors.New("the URL in Postgres must begin with postgres://")
		}
	default:
		c.Dir, err = filepath.Abs(c.Dir)
		o.DataDir = c.Dir
	}
	return o, err
}

// limitsOfKine returns the flags that keep kine's limits, if the store may have come from kine. A store in Postgres cannot be told from
// any other once kine's table is dropped, so it keeps its quota.
func (c *Config) limitsOfKine() (flags []string) {
	file := filepath.Join(c.Dir, "state.db")
	hasFile := c.Dir != "" && (exists(file) || exists(file+takeover.Suffix))
	if hasFile {
		flags = append(flags, "--quota-backend-bytes=-1")
	}
	if hasFile || c.Postgres != "" {
		flags = append(flags, fmt.Sprint("--max-request-bytes=", takeover.MaxRequestBytes))
	}
	return flags
}

const socketName = "keelson.sock"

// address returns the address to listen on. If the address is a socket in a temporary directory, cleanUp removes that directory.
func (c *Config) address() (address string, cleanUp func(), err error) {
	if c.Listen != "" {
		return c.Listen, func() {}, nil
	}
	// Put the socket in Dir if the path is short enough and has no special characters. Such characters would break a client's URL list.
	if path := filepath.Join(c.Dir, socketName); c.Dir != "" && len(path) <= instance.MaxSocketPath && !strings.ContainsAny(path, "%?#, ") {
		return "unix://" + path, func() {}, nil
	}
	dir, err := os.MkdirTemp("", "keelson-")
	return "unix://" + filepath.Join(dir, socketName), func() { os.RemoveAll(dir) }, err
}

// takeOver takes over kine's data, if any, and sets the options to use the resulting store. It returns where kine's table is.
func (c *Config) takeOver(ctx context.Context, o *config.Options, host *process.Host) (t takeover.Options, err error) {
	t = takeover.Options{IfThere: true, Logger: c.Logger}
	store := &o.DataDir
	file := filepath.Join(c.Dir, "state.db")
	switch own, taken := exists(datadir.Database.In(c.Dir)), exists(file+takeover.Suffix); {
	case c.Dir != "" && own && taken:
		return t, fmt.Errorf("%s has two stores, in member and in state.db%s: move one of them away", c.Dir, takeover.Suffix)
	case c.Dir != "" && (exists(file) || taken):
		t.File = file
		if t.FileOff, err = takeover.FileOff(os.Environ()); err != nil {
			return t, err
		}
	case c.Postgres != "" && o.DatastoreName == config.Default().DatastoreName:
		t.Postgres, store = datastore.SchemaOf(o, datastore.Tuning{}, nil).Driver(), &o.DatastoreName
	default:
		return t, nil
	}
	// Without this step, the takeover of an empty table would make an empty store, and nothing would be restored.
	chosen := *host
	chosen.Database.AnySearchPath = true // the takeover chooses the store by the search path
	if t.Restore, err = process.Restorer(*o, chosen); err != nil {
		return t, err
	}
	name, err := takeover.Run(ctx, t)
	if name == "" {
		t.File = "" // the file is not kine's, so it stays as it is
	} else {
		*store, *host = name, chosen
	}
	return t, err
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}
