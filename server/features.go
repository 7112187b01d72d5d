package server

import (
	"slices"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/standby"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
)

// attachFeatures is the one list of what a store gets beyond etcd.
func (s *setup) attachFeatures(o *store.Options, backupSet *backups.Set) *heal.Attached {
	healer := heal.Attach(o, s.healingOptions(o.Log, backupSet))

	// The backups wait for a standby's first whole copy, because no earlier moment could be restored.
	awaitCopy := standby.Attach(o, standbyOf(&s.opts))
	server := backups.Server{AwaitData: awaitCopy, Issuer: s.issuer}
	if s.tenant != nil {
		server.HostedAs = s.tenant.BackupStore()
	}
	backupSet.Attach(o, server)

	o.Attach(s.trustAttachment())
	o.Attachments = append(o.Attachments, s.env.Attachments...)
	return healer
}

// issuer returns the issuer of the server's certificate, or "".
func (s *setup) issuer() string {
	if chain := front.ReadCertificates(s.opts.ClientTLS.CertFile); len(chain) > 0 {
		return chain[0].Issuer.String()
	}
	return ""
}

// standbyOf returns how the source of --standby-of is reached, or nil.
func standbyOf(o *config.Options) *etcdclient.Options {
	if o.StandbyOf == "" {
		return nil
	}
	return &etcdclient.Options{
		Endpoints: o.StandbyEndpoints(), CAFile: o.StandbyCAFile, CertFile: o.StandbyCertFile, KeyFile: o.StandbyKeyFile, Machine: o.Machine,
		FlagPrefix: "standby-",
	}
}

// healingOptions translates the flags for the healer.
func (s *setup) healingOptions(log store.Log, backupSet *backups.Set) heal.Options {
	f := &s.opts
	o := heal.Options{Encrypted: len(f.BackupRecipients) > 0}
	if place := backupSet.Continuous(); place != nil {
		o.Place = place
		o.Identities = func() ([]age.Identity, error) { return agekeys.Reread(f.BackupIdentityFile) }
	}
	if f.MakesBackups() {
		o.SourceFlags = f.BackupDestination().ReadFlags()
	}
	if s.tenant != nil {
		o.Slots = s.tenant.healing
	}
	if f.HasFiles() {
		o.DataDir = f.DataDir
	}
	o.Rebuild = s.rebuildSteps(o.SourceFlags)
	if note, ok := log.(heal.Note); ok {
		o.Note = note
	} else if f.HasFiles() {
		o.Note = heal.File(datadir.Suspects.In(f.DataDir))
	}
	return o
}

// rebuildSteps returns the steps for damage outside of values. The flags lead to the backup, if there is one.
func (s *setup) rebuildSteps(source []string) []remedy.Step {
	f := &s.opts
	switch {
	case s.tenant != nil, !f.HasFiles() && source != nil:
		return s.remedies.Newest()
	case !f.HasFiles():
		return []remedy.Step{remedy.Tell("the database's administrator to recover it with its own tools").
			Noting("If you have a snapshot, keelson restore can make a new store from it instead")}
	}
	if source != nil && f.BackupIdentityFile != "" {
		source = append(slices.Clip(source), "--backup-identity-file="+restore.Absolute(f.BackupIdentityFile))
	}
	repair := slices.Concat([]string{"keelson", "repair"}, restore.DataFlags(f), source, []string{"--apply"})
	return []remedy.Step{
		remedy.Stop(), remedy.Run("repair its files", repair...).Noting("Without --apply, the command only lists what would be lost"), remedy.Start(),
	}
}
