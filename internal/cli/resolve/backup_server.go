package resolve

import (
	"cmp"
	"fmt"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/server/config"
)

// This file fills in the DestinationFlags from the running server, or from the installed settings.

// borrowed is what the DestinationFlags have taken from the server, beside the values of flags.
type borrowed struct {
	// tried is set at the first attempt. server is nil if that has failed.
	tried  bool
	server *Server
	// credentialsFile and caFile are the paths to open. The flags keep the real names, which remedies quote.
	credentialsFile, caFile string
	// writesDir is set if the command writes to the server's own directory.
	writesDir bool
	// getenv replaces the caller's variables for the bucket. It may be nil.
	getenv func(string) string
}

// destinationOf returns the destination of a running server, with its variables.
func destinationOf(server *Server) destination.Destination {
	d := server.Settings.Backup.Destination().WithGetenv(server.getenv).PinnedByVariables()
	if server.Host {
		return d.Sub("")
	}
	return d
}

func (s *DestinationFlags) namingFlag() string {
	if s.reads {
		return "from"
	}
	return "backup-to"
}

// borrowPlace takes the server's destination, if no flag or variable names one.
func (s *DestinationFlags) borrowPlace() error {
	if err := s.checkUnnamed(); err != nil || s.place != "" || !For(s.flags).Local() {
		return err
	}
	flag := s.namingFlag()
	server, err := For(s.flags).running(flag)
	if err != nil {
		return err
	}
	s.borrowed = borrowed{tried: true, server: server}
	its := destinationOf(server)
	name := its.String()
	switch {
	case !its.IsSet():
		return refuse(flag, "%v has no --backup-to", server)
	case server.Host && !s.TakesHost:
		return refuse(flag, "a host has a folder for each store, which keelson backup list --local shows")
	case its.InBucket():
		// The server chose the bucket, so the files in the caller's home count only if they are the server's too.
		if err := s.borrowAccess(its.With(s.opening()), its, its.HasCredentials() || !server.likeCaller()); err != nil {
			return err
		}
	case s.writes:
		name, err = server.writableDir(name)
		s.borrowed.writesDir = true
	default:
		name, err = server.dir(name)
	}
	if err != nil {
		return refuse(flag, "the server's --backup-to cannot be used: %v", err)
	}
	s.flags.Program.NoteOnFailure("Using its backups in " + name + ".")
	s.place = name
	s.borrowStore()
	return nil
}

// borrowFor takes the server's settings for a place or a file that the caller has named. The command may need none of them, so a
// failure is only a warning.
func (s *DestinationFlags) borrowFor(name string) {
	if s.borrowed.tried || !For(s.flags).Local() {
		return
	}
	s.borrowed.tried = true
	server, err := For(s.flags).running("backup-identity-file and the flags for a bucket where needed")
	if err != nil {
		if s.flags.Value("endpoints") == nil || s.Offline { // otherwise --local is for the connection, which reports its own error
			s.flags.Program.Warn("--local", err.Error())
		}
		return
	}
	s.borrowed.server = server
	d, its := s.named(name), destinationOf(server)
	if d.InBucket() {
		if !d.SameBucket(its) {
			return
		}
		if err := s.borrowAccess(d, its, its.HasCredentials()); err != nil {
			s.flags.Program.Warn("--local", err.Error())
		}
	}
	if d.SameName(its) {
		s.borrowStore()
	}
}

// UseSettings fills in the flags that were not given from the installed settings, in place of the running server. getenv has the
// server's variables. Only the server's own bucket gets its credentials. UseSettings reports whether the source is the server's own
// backup. Call it before Options.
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

// borrowAccess lets d inherit from the destination of a running server. If one of the server's files cannot be used, d inherits no
// credentials. It still gets the endpoint, because the caller's own credentials would otherwise go to another service.
func (s *DestinationFlags) borrowAccess(d, its destination.Destination, withCredentials bool) (err error) {
	server, lent := s.borrowed.server, its.Access()
	lent.Getenv = nil
	if d.Access().S3.CAFile == "" {
		if s.borrowed.caFile, err = server.file(lent.S3.CAFile); err != nil {
			lent.S3.CAFile = ""
			err = refuse("backup-s3-trusted-ca-file", "%v", err)
		}
	}
	if err == nil && withCredentials && !d.HasCredentials() {
		if s.borrowed.credentialsFile, err = server.bucketCredentials(); err != nil {
			err = refuse("backup-s3-credentials-file", "%v", err)
		} else {
			lent.Getenv = its.SafeVariables()
		}
	}
	s.inherit(d, lent)
	return err
}

// inherit fills in the flags for the bucket of d from a server's settings.
func (s *DestinationFlags) inherit(d destination.Destination, server destination.Access) {
	if !s.writes {
		server.S3 = server.S3.ForReading()
	}
	access := d.Inherit(server).Access()
	s.borrowed.getenv = access.Getenv
	if d.IsS3() {
		s.Server.BackupS3 = access.S3
	}
}

// borrowStore takes the settings that hold only for the server's own destination.
func (s *DestinationFlags) borrowStore() {
	o, b := &s.Server, s.borrowed.server.Settings.Backup
	if s.Store == "" && s.flags.FirstGiven("backup-store", "other-store") == "" {
		s.Store = b.Store
		if s.Store != "" && s.flags.Value("backup-store") != nil { // the destination may also have a former store
			s.flags.Program.NoteOnFailure("Using its --backup-store=" + s.Store + ".")
		}
	}
	if len(o.BackupRecipients) == 0 && !o.BackupUnencrypted {
		o.BackupRecipients = b.Recipients
		o.BackupUnencrypted = b.Unencrypted
	}
}

// borrowIdentities takes the server's secret keys. The backup may not be encrypted, so a failure is shown only beside a later error.
func (s *DestinationFlags) borrowIdentities() {
	server := s.borrowed.server
	if server == nil || server.Settings.Backup.IdentityFile == "" || s.flags.Given("backup-identity-file") {
		return
	}
	var err error
	if s.keys, err = readFile(server.process, server.Settings.Backup.IdentityFile, agekeys.Identities); err != nil {
		s.flags.Program.NoteOnFailure(fmt.Sprintf("Continuing without the server's secret key: %v.", err))
	}
}

// named returns where a name leads, with the caller's flags and variables. An invalid name leads nowhere, and is refused when it is opened.
func (s *DestinationFlags) named(name string) destination.Destination {
	d, _ := destination.ParseSource(name)
	return d.With(s.opening())
}

// opening returns the files and the variables with which a bucket is opened.
func (s *DestinationFlags) opening() destination.Access {
	a := s.Server.BucketAccess()
	a.S3.CredentialsFile = cmp.Or(s.borrowed.credentialsFile, a.S3.CredentialsFile)
	a.S3.CAFile = cmp.Or(s.borrowed.caFile, a.S3.CAFile)
	if a.Getenv = s.borrowed.getenv; a.Getenv == nil {
		a.Getenv = s.flags.Program.Getenv
	}
	return a
}
