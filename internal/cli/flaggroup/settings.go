package flaggroup

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
	"github.com/keelson-io/keelson/server/config"
)

// With --local, the server on this machine fills in the flags that were not given. These rules hold:
//
//  1. All groups of a command share one --local, and so one server.
//  2. A flag on the command line wins. The settings that belong to a bucket or a database are never applied to another one.
//  3. Settings come from the nameplate, and need no connection. So the server may be waiting.
//  4. A refusal names its cause, and the flag to give instead.
//  5. What was found and used is printed only if the command fails.

// localFlag is the value of --local.
type localFlag struct {
	on     bool
	server *local.Server // set by findServer
}

func (l *localFlag) String() string { return strconv.FormatBool(l.on) }

func (*localFlag) IsBoolFlag() bool { return true }

func (l *localFlag) Set(text string) (err error) {
	if l.on, err = strconv.ParseBool(text); err != nil {
		return errors.New("--local takes true or false")
	}
	return nil
}

// DefineLocal defines --local, unless the command has it already.
func DefineLocal(f *command.Flags) {
	if f.Value("local") != nil {
		return
	}
	f.Under("Flags for a server on this machine", func() {
		f.Own("--local", "find the server that runs on this machine, and use its certificates and settings as defaults for the other flags. Run the "+
			"command as the server's user, or as root", new(localFlag))
	})
}

// Local reports whether the command has --local.
func Local(f *command.Flags) bool {
	l, ok := f.Value("local").(*localFlag)
	return ok && l.on
}

// findServer returns the server of --local. It searches only once.
func findServer(f *command.Flags, instead local.Alternative) (*local.Server, error) {
	l := f.Value("local").(*localFlag)
	if l.server != nil {
		return l.server, nil
	}
	m, err := searchMachine(f.Program, instead)
	if err != nil {
		return nil, err
	}
	if l.server, err = m.Only(); err != nil {
		return nil, err
	}
	f.Program.RealNames = l.server.RealNames
	f.Program.NoteOnFailure(describeFound(l.server))
	return l.server, nil
}

// findSettings returns the server of --local, for a caller that needs the value of one flag.
func findSettings(f *command.Flags, flag string, value func(*serverinfo.Settings) string) (*local.Server, error) {
	return findServer(f, local.Alternative{Flag: flag, Value: value})
}

// refuse implements rule 4. It escapes the cause, which may quote a nameplate.
func refuse(flag, cause string, args ...any) error {
	return fmt.Errorf("%s: give --%s", printable.Escape(fmt.Sprintf(cause, args...)), flag)
}

func dataDirOf(s *serverinfo.Settings) string { return s.DataDir }

// InDataDir calls do with the data directory of a running member: dir, or that of --local. In the second case do has the file
// permissions of the server's user, and must start no goroutine that uses files.
func InDataDir(f *command.Flags, dir string, do func(dir string) error) error {
	if !Local(f) || f.Given("data-dir") {
		return do(dir)
	}
	s, err := findSettings(f, "data-dir", dataDirOf)
	if err != nil {
		return err
	}
	if s.Settings.DataDir == "" {
		return refuse("data-dir", "%v is not a member with a data directory", s)
	}
	if dir, err = s.Dir(s.Settings.DataDir); err != nil {
		return refuse("data-dir", "the server's data directory cannot be used: %v", err)
	}
	return s.AsUser(func() error { return do(dir) })
}

// LocalDir returns the --dir with which keelson init or keelson join has set up the server of --local.
func LocalDir(f *command.Flags) (string, error) {
	s, err := findServer(f, local.Alternative{Flag: "dir", Value: dirOf})
	if err != nil {
		return "", err
	}
	dir := filepath.Dir(filepath.Dir(s.ClientCAFile))
	if _, err := os.Stat(filepath.Join(dir, "keelson.yaml")); err != nil || !filepath.IsAbs(dir) {
		return "", refuse("dir", "%v was not set up by keelson init or keelson join, or its directory is elsewhere", s)
	}
	return dir, nil
}

func dirOf(s *serverinfo.Settings) string {
	if s.DataDir == "" {
		return ""
	}
	return filepath.Dir(s.DataDir)
}

// needsLocation reports whether --local has to say where the store is.
func needsLocation(f *command.Flags) bool {
	return Local(f) && f.FirstGiven("data-dir", "datastore") == ""
}

// RefuseRunning is for a command that needs a stopped server. It returns an error if --local has to say where the store is, because
// that flag finds only a server that runs. The error has the flags to give after the stop.
func RefuseRunning(f *command.Flags) error {
	if !needsLocation(f) {
		return nil
	}
	s, err := findSettings(f, "data-dir", dataDirOf)
	if err != nil {
		return err
	}
	o := config.Options{DataDir: s.Settings.DataDir, WALDir: s.Settings.WALDir}
	if db := s.Settings.Database; db != nil {
		o.Datastore = cmp.Or(db.URL, "URL")
		o.DatastoreName = db.Name
		o.DatastorePasswordFile = db.PasswordFile
	} else if o.DataDir == "" {
		return refuse("data-dir or --datastore", "%v has no single store on a disk", s)
	}
	flags := restore.DataFlags(&o)
	if f.Value("peers") != nil && s.Settings.Peers != "" {
		flags = append(flags, "--name="+s.Name, "--peers="+s.Settings.Peers)
	}
	if f.Value("from") != nil && placeOf(s.Settings) != "" && !f.Given("from") {
		flags = append(flags, sourceFlagsOf(s.Settings.Backup)...)
	}
	return fmt.Errorf("the command needs a stopped server, but %v runs. Stop it, and replace --local with: %s",
		s, printable.Escape(condition.Command(flags...)))
}

// CompleteDatabase fills in the flags of a database from the server of --local.
func CompleteDatabase(f *command.Flags, o *config.Options) error {
	if !needsLocation(f) {
		return nil
	}
	s, err := findSettings(f, "datastore", func(s *serverinfo.Settings) string { return cmp.Or(s.Database, new(serverinfo.Database)).URL })
	if err != nil {
		return err
	}
	db := s.Settings.Database
	if db == nil {
		return refuse("datastore", "%v has no single store in a database", s)
	}
	if !f.Given("datastore-name") {
		o.DatastoreName = db.Name
	}
	if db.URL == "" || datastore.PublicURL(o.Datastore) != db.URL { // a variable for the same database may have the password too
		if o.Datastore, err = s.DatabaseURL(); err != nil {
			return refuse("datastore", "%v", err)
		}
	}
	if f.Given("datastore-password-file") {
		return nil
	}
	if db.PasswordFile == "" {
		f.Program.NoteOnFailure("The server has no --datastore-password-file. If the database asks for a password, give that flag, or set PGPASSWORD.")
	}
	if o.DatastorePasswordFile, err = s.File(db.PasswordFile); err != nil {
		return refuse("datastore-password-file", "%v", err)
	}
	return nil
}

// borrowLocation is for a command that can share a database with running servers, but not a data directory.
func borrowLocation(f *command.Flags, o *config.Options) error {
	if !needsLocation(f) {
		return nil
	}
	switch s, err := findSettings(f, "data-dir", dataDirOf); {
	case errors.Is(err, local.ErrNoServer) && borrowFromService(f, o):
		return nil
	case err != nil:
		return err
	case s.Settings.Database == nil:
		return RefuseRunning(f)
	}
	return CompleteDatabase(f, o)
}

// borrowFromService takes the location from the settings of a stopped keelson.service. It reports whether there are such settings.
func borrowFromService(f *command.Flags, o *config.Options) bool {
	layout, err := installed.At(f.Program, "")
	if err != nil {
		return false
	}
	service, err := layout.Options()
	if err != nil || service.Datastore == "" && !filepath.IsAbs(service.DataDir) || installed.CheckLinks(service.DataDir, service.WALDir) != nil {
		return false
	}
	o.DataDir = service.DataDir
	o.Datastore = service.Datastore
	if !f.Given("wal-dir") {
		o.WALDir = service.WALDir
	}
	if !f.Given("datastore-name") {
		o.DatastoreName = service.DatastoreName
	}
	if !f.Given("datastore-password-file") {
		o.DatastorePasswordFile = service.DatastorePasswordFile
	}
	f.Program.NoteOnFailure("No server runs, so the command uses the settings of keelson.service.")
	return true
}
