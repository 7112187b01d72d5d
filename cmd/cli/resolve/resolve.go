// Package resolve answers one question for every command: which server does it work on, and with which settings?
//
// # The order of the sources
//
// Each setting comes from the first of these sources that has it:
//
//  1. A flag on the command line.
//  2. The flag's variable: etcdctl's for a connection, and the server's for a location or a backup.
//  3. The server that runs on this machine. It describes itself in its info file, so it need not serve yet.
//  4. The settings of the installed server, with which keelson.service or the server of --dir would start.
//
// Sources 3 and 4 count only with --local or --dir. All flag groups of a command share one [Resolver], and so one server. There are
// three exceptions to the order:
//
//   - --local is itself a flag that says where the server and its store are. So it overrides the variables that say the same, such as
//     ETCDCTL_ENDPOINTS and ETCD_DATA_DIR.
//   - A command that was given no endpoint tries the default one. If that does not serve it, the command connects to the server of
//     source 3 without --local. It takes only the connection from there, and no other setting. See [Client.Dialer].
//   - The commands that change the installed server's files, restore and cert, ask source 4 before source 3. They must work on the
//     files that the next start will read.
//
// The settings that belong to a bucket or a database are never applied to another one. A refusal names its cause, and the flag to give
// instead. What --local has found and used is printed only if the command fails.
//
// # The flag groups
//
// A command holds the groups that it needs, and each group asks the resolver: [Client] for a connection to a store, [Host] for one to a
// host, [DestinationFlags] and [Source] for backups, and [DefineLocation] for a data directory or a database.
//
// # What a running server may make the caller do
//
// The caller is often root, and any process can create an info file. So the package trusts only some processes (search.go), connects
// only to their own sockets (server.go), and opens the files that they name with their permissions (server_files.go). The server grants
// nothing. The caller is an ordinary client, with credentials from files that it may read.
package resolve

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/config"
)

// Resolver finds the server and the settings for one run of a command. It is not safe for concurrent use.
type Resolver struct {
	flags  *command.Flags
	local  bool    // the value of --local
	server *Server // the server of --local, once it is found
}

// For returns the resolver of a command. It is the entry point of the package.
func For(f *command.Flags) *Resolver {
	if flag, ok := f.Value("local").(*localFlag); ok {
		return &flag.Resolver
	}
	return &Resolver{flags: f} // the command has no --local
}

// DefineLocal defines --local, unless another flag group of the command has done so.
func DefineLocal(f *command.Flags) {
	if f.Value("local") != nil {
		return
	}
	f.Under("Flags for a server on this machine", func() {
		f.Own("--local", "find the server that runs on this machine, and use its certificates and settings as defaults for the other flags. Run the "+
			"command as the server's user, or as root", &localFlag{Resolver{flags: f}})
	})
}

// localFlag is the flag.Value of --local. It holds the resolver, so that every flag group finds the same one.
type localFlag struct{ Resolver }

func (l *localFlag) String() string { return strconv.FormatBool(l.local) }

func (*localFlag) IsBoolFlag() bool { return true }

func (l *localFlag) Set(text string) (err error) {
	if l.local, err = strconv.ParseBool(text); err != nil {
		return errors.New("--local takes true or false")
	}
	return nil
}

// Local reports whether the command line has --local.
func (r *Resolver) Local() bool { return r.local }

// running returns the server of --local, which must be the only one on this machine. It searches only until it has found one.
// instead names the flag that an error advises in place of --local.
func (r *Resolver) running(instead string) (*Server, error) {
	if r.server != nil {
		return r.server, nil
	}
	m, err := r.Search()
	if err != nil {
		return nil, err
	}
	if r.server, err = m.only(instead); err != nil {
		return nil, err
	}
	r.flags.Program.RealNames = r.server.realNames
	r.flags.Program.NoteOnFailure(r.server.describeFound())
	return r.server, nil
}

// Installed is a server as it would start now. It need not run.
type Installed struct {
	*installed.Layout
	Options config.Options
	// Getenv returns the server's variables. With --dir they are the caller's, because the user starts that server.
	Getenv func(string) string
}

// Installed reads the settings in the directory of --dir, or those of keelson.service if dir is "". The error may be
// installed.ErrNotInstalled or installed.ErrNoSettings.
func (r *Resolver) Installed(dir string) (*Installed, error) {
	layout, err := installed.At(r.flags.Program, dir)
	if err != nil {
		return nil, err
	}
	launch, err := layout.Launch()
	if err != nil {
		return nil, err
	}
	in := &Installed{Layout: layout, Getenv: r.flags.Program.Getenv}
	if layout.UnderSystemd {
		in.Getenv = launch.Getenv
	}
	if in.Options, err = launch.Options(); err != nil {
		return nil, err
	}
	return in, nil
}

// refuse returns an error with its cause, and with the flag to give instead. It escapes the cause, which may quote an info file.
func refuse(flag, cause string, args ...any) error {
	return fmt.Errorf("%s: give --%s", human.Escape(fmt.Sprintf(cause, args...)), flag)
}
