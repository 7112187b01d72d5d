package flaggroup

import (
	"cmp"
	"context"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/server/config"
)

// This file is for a command that knows a server from its installed settings, and not from --local.

// UseSettings fills in the flags that were not given, under rule 2 of settings.go. getenv has the server's variables. It reports whether
// the source is the server's own backup. Call it before Options.
func (s *Source) UseSettings(o *config.Options, getenv func(string) string) (own bool, _ error) {
	s.borrowed.tried = true
	server := o.BackupDestination().WithGetenv(getenv).Pinned()
	switch err := s.checkUnnamed(); {
	case err != nil:
		return false, err
	case s.place == "" && !server.IsSet():
		return false, refuse("from", "the server's settings have no backup-to")
	case s.place == "":
		s.place = server.String()
		s.flags.Program.NoteOnFailure("Using its backups in " + s.place + ".")
	}
	if !s.flags.Given("backup-identity-file") {
		s.Server.BackupIdentityFile = cmp.Or(s.Server.BackupIdentityFile, o.BackupIdentityFile)
	}
	d := s.named(s.place)
	sameBucket := d.SameBucket(server)
	if sameBucket {
		s.inherit(d, server.Access())
	}
	own = d.SameName(server) && (sameBucket || !d.InBucket())
	if own && s.Store == "" {
		s.Store = o.BackupStore
	}
	return own, nil
}

// ConnectTo connects to one server on this machine, as --local does. It prints nothing, and ignores the caller's variables.
func ConnectTo(ctx context.Context, p *command.Program, s *local.Server) (*etcdclient.Conn, *pb.StatusResponse, error) {
	f := command.NewFlags(&command.Program{Proc: p.Proc, Machine: p.Machine, Stdout: io.Discard, Stderr: io.Discard})
	var c Client
	c.Define(f)
	*f.Value("local").(*localFlag) = localFlag{on: true, server: s}
	return c.Connect(ctx)
}
