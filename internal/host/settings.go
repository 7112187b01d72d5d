package host

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/remedy"
)

// settings has the flags that a running host reads itself. Those of its stores are in server.Hosting.
type settings struct {
	dataDir, storesDir string
	clientURLs         []string
	adminSocket        string
	adminFlag          string      // leads keelson store to this host
	site               remedy.Site // a host has no name
	trust              trustPaths
	backup             backupSettings
	idleTime           time.Duration
	requestTimeout     time.Duration
	pprof              bool
}

type backupSettings struct {
	enabled    bool          // of either kind
	continuous time.Duration // the interval, or 0
	recipients []string
	name       string // of the destination, for people
	// place identifies the directory or bucket. The backed-up markers are stored under its hash, so its form must not change.
	place string
}

func settingsOf(o config.Options) settings {
	var site remedy.Site
	if o.ConfigFile != "" {
		site.File = restore.Absolute(o.ConfigFile)
	}
	return settings{
		site:        site,
		dataDir:     o.DataDir,
		storesDir:   server.StoresDir(o),
		clientURLs:  o.ListenClientURLs.Strings(),
		adminSocket: server.AdminSocket(o),
		adminFlag:   server.AdminFlag(o),
		trust:       trustPaths{clientCA: o.ClientTLS.TrustedCAFile, adminCA: o.AdminCAFile, crl: o.ClientTLS.CRLFile, cert: o.ClientTLS.CertFile},
		backup: backupSettings{
			enabled:    o.MakesBackups(),
			continuous: o.BackupContinuous,
			recipients: o.BackupRecipients,
			name:       o.BackupDestination().Absolute().String(),
			place:      placeName(&o),
		},
		idleTime:       o.IdleTime,
		requestTimeout: o.RequestTimeout(),
		pprof:          o.Pprof(),
	}
}

// placeName returns backupSettings.place.
func placeName(o *config.Options) string {
	d := o.BackupDestination()
	if !d.IsS3() {
		return fmt.Sprintln(d.Setting(), o.BackupS3.Endpoint, "", "")
	}
	bucket, prefix := d.Bucket()
	return fmt.Sprintln("", o.BackupS3.Endpoint, bucket, prefix)
}

// describeFlags returns the flags that lead a command to a store's data, and to its backup.
func describeFlags(o config.Options) (dataFlags, backupFlags []string) {
	absolute := func(path string) string {
		if full, err := filepath.Abs(path); err == nil && path != "" {
			return full
		}
		return path
	}
	dataFlags = []string{"--data-dir=" + absolute(o.DataDir)}
	if o.Datastore != "" {
		dataFlags = []string{"--datastore=" + shownDatastore(&o), "--datastore-name=" + o.DatastoreName}
	}
	if !o.MakesBackups() {
		return dataFlags, nil
	}
	d := o.BackupDestination()
	return dataFlags, append([]string{"--from=" + d.Absolute().String()}, d.Access().S3.ForReading().WithoutFiles().Flags()...)
}

// shown returns a flag's value without its secrets.
func shown(o *config.Options, flag string) string {
	all := o.Settings()
	return fmt.Sprint(all[slices.IndexFunc(all, func(s config.Setting) bool { return s.Flag == flag })].Value)
}

// shownDatastore returns --datastore with those of its parameters that are known to hold no secret.
func shownDatastore(o *config.Options) string {
	return cmp.Or(datastore.PublicURL(o.Datastore), shown(o, "datastore"))
}
