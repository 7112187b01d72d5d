package process

import (
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/damage/healing"
	"github.com/keelson-io/keelson/internal/move/standby"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// features has the settings of what an assembly attaches to its store. A role may change them before openStore.
type features struct {
	healing heal.Options
	backups backups.Server
	// evidence has the checks and proofs of the process itself: of its settings, files, certificates and connections.
	evidence store.Offer
}

// configureFeatures translates the flags for the features.
func (a *assembly) configureFeatures() {
	a.features.healing = a.healingOptions()
	a.features.backups.Issuer = func() string {
		if chain := readCertificates(a.opts.ClientTLS.CertFile); len(chain) > 0 {
			return chain[0].Issuer.String()
		}
		return ""
	}
	if db, ok := a.log.(tunedDatabase); ok {
		a.check(checkDurability(db))
	}
}

// members returns the members that the open store records.
func (a *assembly) members() []*mvcc.Member {
	if s := a.opened.Load(); s != nil {
		return s.Data.Index().Members()
	}
	return nil
}

// check adds a check to the evidence.
func (a *assembly) check(c condition.Check) {
	a.features.evidence.Checks = append(a.features.evidence.Checks, c)
}

// prove adds a proof to the evidence.
func (a *assembly) prove(promise condition.Promise, subject string, proof condition.Proof) {
	a.features.evidence.Proofs = append(a.features.evidence.Proofs, store.Prover{Promise: promise, Subject: subject, Run: proof})
}

// attachFeatures is the one list of what a store gets beyond etcd. It is called right before the store is loaded.
func (a *assembly) attachFeatures(o *store.Options) {
	o.Attach(store.Attachment{Open: func(s *store.Store) error {
		a.opened.Store(s)
		return nil
	}})
	a.healer = healing.Attach(o, a.features.healing)

	b := a.features.backups
	// No moment before a standby's first whole copy could be restored.
	b.AwaitData = standby.Attach(o, standbyOf(&a.opts), a.remedies.StartOver)
	a.backups.Attach(o, b)

	o.Attach(a.trustAttachment())
	o.Attachments = append(o.Attachments, a.host.Attachments...)
	o.Attach(store.Attachment{Offer: func() store.Offer { return a.features.evidence }})
}

// Backups returns the backups of the store.
func (a *assembly) Backups() *backups.Set { return a.backups }

// Healing reports whether the store is still looking for its damage, or for a sound copy.
func (a *assembly) Healing() bool { return a.healer.Busy() }
