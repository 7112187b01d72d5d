package resolve

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
)

// This file finds a server's data directory, its database, and the directory in which it was set up.

// DefineLocation defines the flags that say where a store is. verb says what the command does with a database.
func DefineLocation(f *command.Flags, o *config.Options, verb string) {
	*o = config.Default()
	o.Machine = f.Program.Machine
	o.EnsureDefaults()
	f.Server("--data-dir DIR", "the server's data directory; "+o.DataDir+" if not given", &o.DataDir)
	f.Server("--wal-dir DIR", "the server's --wal-dir, if it has one", &o.WALDir)
	f.Server("--datastore URL", verb+" a database. The URL is that of the server's --datastore", &o.Datastore)
	f.Server("--datastore-name NAME", "the schema in the database; "+o.DatastoreName+" if not given", &o.DatastoreName)
	f.Server("--datastore-password-file FILE", "a file with the database's password", &o.DatastorePasswordFile)
	DefineLocal(f)
}

// Location completes and checks the flags of DefineLocation. The command can share a database with running servers, but not a data
// directory.
func (r *Resolver) Location(o *config.Options) error {
	f := r.flags
	if r.needsLocation() {
		if err := r.localLocation(o); err != nil {
			return err
		}
	}
	if f.Given("data-dir") && !f.Given("datastore") {
		o.Datastore = "" // --data-dir overrides a datastore from the environment
		if !f.Given("datastore-password-file") {
			o.DatastorePasswordFile = ""
		}
	}
	if err := o.ValidateDatastore(); err != nil {
		return command.AsUsage(err)
	}
	return nil
}

// needsLocation reports whether --local has to say where the store is.
func (r *Resolver) needsLocation() bool {
	return r.local && r.flags.FirstGiven("data-dir", "datastore") == ""
}

// localLocation takes the location from the running server, or else from the settings of a stopped keelson.service.
func (r *Resolver) localLocation(o *config.Options) error {
	s, err := r.running("data-dir")
	switch {
	case err == nil && s.Settings.Database != nil:
		return r.Database(o)
	case err == nil:
		return r.RefuseRunning()
	case !errors.Is(err, ErrNoServer):
		return err
	}
	service, unread := r.Installed("")
	if unread != nil {
		return err
	}
	its := &service.Options
	// A relative path means something else in the caller's working directory. A link of another user could lead root anywhere.
	relative := its.Datastore == "" && !filepath.IsAbs(its.DataDir)
	if relative || installed.CheckLinks(its.DataDir, its.WALDir) != nil {
		return err
	}
	o.DataDir = its.DataDir
	o.Datastore = its.Datastore
	r.unlessGiven("wal-dir", &o.WALDir, its.WALDir)
	r.unlessGiven("datastore-name", &o.DatastoreName, its.DatastoreName)
	r.unlessGiven("datastore-password-file", &o.DatastorePasswordFile, its.DatastorePasswordFile)
	r.flags.Program.NoteOnFailure("No server runs, so the command uses the settings of keelson.service.")
	return nil
}

// unlessGiven replaces the value of a flag that is not on the command line.
func (r *Resolver) unlessGiven(flag string, value *string, ofServer string) {
	if !r.flags.Given(flag) {
		*value = ofServer
	}
}

// Database fills in the flags of a database from the server of --local.
func (r *Resolver) Database(o *config.Options) error {
	if !r.needsLocation() {
		return nil
	}
	s, err := r.running("datastore")
	if err != nil {
		return err
	}
	db := s.Settings.Database
	if db == nil {
		return refuse("datastore", "%v has no single store in a database", s)
	}
	r.unlessGiven("datastore-name", &o.DatastoreName, db.Name)
	// A variable that names the same database stays, because it may have the password too.
	if db.URL == "" || datastore.PublicURL(o.Datastore) != db.URL {
		if o.Datastore, err = s.databaseURL(); err != nil {
			return refuse("datastore", "%v", err)
		}
	}
	if r.flags.Given("datastore-password-file") {
		return nil
	}
	if db.PasswordFile == "" {
		r.flags.Program.NoteOnFailure("The server has no --datastore-password-file. If the database asks for a password, give that flag, or set PGPASSWORD.")
	}
	if o.DatastorePasswordFile, err = s.file(db.PasswordFile); err != nil {
		return refuse("datastore-password-file", "%v", err)
	}
	return nil
}

// RefuseRunning is for a command that needs a stopped server. It returns an error if --local has to say where the store is, because
// that flag finds only a server that runs. The error has the flags to give after the stop.
func (r *Resolver) RefuseRunning() error {
	if !r.needsLocation() {
		return nil
	}
	s, err := r.running("data-dir")
	if err != nil {
		return err
	}
	f, its := r.flags, s.Settings
	o := config.Options{DataDir: its.DataDir, WALDir: its.WALDir}
	if db := its.Database; db != nil {
		o.Datastore = cmp.Or(db.URL, "URL")
		o.DatastoreName = db.Name
		o.DatastorePasswordFile = db.PasswordFile
	} else if o.DataDir == "" {
		return refuse("data-dir or --datastore", "%v has no single store on a disk", s)
	}
	flags := restore.DataFlags(&o)
	if f.Value("peers") != nil && its.Peers != "" {
		flags = append(flags, "--name="+s.Name, "--peers="+its.Peers)
	}
	if backups := its.Backup.Destination(); f.Value("from") != nil && backups.IsSet() && !f.Given("from") {
		flags = append(flags, backups.ReadFlags()...)
		if its.Backup.IdentityFile != "" {
			flags = append(flags, "--backup-identity-file="+its.Backup.IdentityFile)
		}
	}
	return fmt.Errorf("the command needs a stopped server, but %v runs. Stop it, and replace --local with: %s",
		s, human.Escape(condition.Command(flags...)))
}

// InDataDir calls do with the data directory of a running member: dir, or that of --local. In the second case do has the file
// permissions of the server's user, and must start no goroutine that uses files.
func (r *Resolver) InDataDir(dir string, do func(dir string) error) error {
	if !r.needsLocation() {
		return do(dir)
	}
	s, err := r.running("data-dir")
	if err != nil {
		return err
	}
	if s.Settings.DataDir == "" {
		return refuse("data-dir", "%v is not a member with a data directory", s)
	}
	if dir, err = s.dir(s.Settings.DataDir); err != nil {
		return refuse("data-dir", "the server's data directory cannot be used: %v", err)
	}
	return s.process.asUser(func() error { return do(dir) })
}

// SetupDir returns the --dir with which keelson init or keelson join has set up the server, or "" for the package's server. dir is the
// value of that flag. --local finds the directory of the running server, unless the package's server is set up.
func (r *Resolver) SetupDir(dir string) (string, error) {
	if dir != "" || !r.local {
		return dir, nil
	}
	switch service, err := r.Installed(""); {
	case errors.Is(err, installed.ErrNoSettings), errors.Is(err, installed.ErrNotInstalled):
	case err != nil, service.Options.PKIDir != "": // settings that cannot be read are no reason to change another server's files
		return "", nil
	}
	s, err := r.running("dir")
	if err != nil {
		return "", err
	}
	dir = filepath.Dir(filepath.Dir(s.ClientCAFile))
	if _, err := os.Stat(filepath.Join(dir, "keelson.yaml")); err != nil || !filepath.IsAbs(dir) {
		return "", refuse("dir", "%v was not set up by keelson init or keelson join, or its directory is elsewhere", s)
	}
	return dir, nil
}
