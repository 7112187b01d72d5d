package process

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/sharedsettings"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects the keeper of --pki-dir. Without that flag assembly.keeper is nil.

// openKeeper must be called before anything reads the TLS files.
func (a *assembly) openKeeper(describe func(context.Context, pki.Question) pki.Description) (err error) {
	f := &a.opts
	if f.PKIDir == "" {
		return nil
	}
	o := keeperOptionsOf(f)
	o.Logger, o.Conditions, o.Settings, o.Describe = a.logger, a.conditions, a.sharedSettings, describe
	if o.Backup, err = excerptsOf(f, a.host); err != nil {
		return err
	}
	if a.keeper, err = pki.OpenKeeper(o); err != nil {
		return fmt.Errorf("--pki-dir: %w", err)
	}
	return nil
}

// sharedSettings returns the settings for a new machine. The keeper asks only while it follows the store's log.
func (a *assembly) sharedSettings() ([]byte, error) {
	o := a.opts
	if r := a.store.Data.Index().Standby(); r.Phase == mvcc.Owner && !r.Unfenced { // the old source's files may be gone
		o.StandbyOf, o.StandbyCAFile, o.StandbyCertFile, o.StandbyKeyFile = "", "", "", ""
	}
	return sharedsettings.Encode(o, os.Getenv)
}

// memberFlags returns the flags of a member, with the list of machines if there is one.
func (a *assembly) memberFlags() cluster.Flags {
	f := cluster.FlagsOf(&a.opts)
	f.Installation = a.installation
	if a.keeper != nil {
		f.MachineList = a.keeper.MachineList
	}
	return f
}

func (a *assembly) peerTLSSettings() tlsSettings {
	s := peerTLSOf(&a.opts, a.logger)
	if a.keeper != nil {
		s.gate, s.serverName = a.keeper.PeerGate(), trust.MemberName
	}
	return s
}

func (a *assembly) socketSettings() socketSettings {
	s := socketSettingsOf(&a.opts, a.logger)
	if a.keeper != nil {
		s.clientTLS.gate, s.metricsTLS.gate = a.keeper.ClientGate(), a.keeper.ClientGate()
	}
	return s
}

// trustAttachment lets the keeper follow the record in the log. A server without a keeper may still lead those that have one.
func (a *assembly) trustAttachment() store.Attachment {
	attachment := store.Attachment{AtLeader: map[string]store.LeadersPart{swapTrustMethod: answerSwapTrust}}
	k := a.keeper
	if k == nil {
		return attachment
	}
	var last string
	attachment.Observe = func(u sqllog.Update) {
		if u.Index != nil && (u.Members || u.Index.Trust() != last) {
			last = u.Index.Trust()
			k.Changed()
		}
	}
	attachment.Run = a.followRecord
	attachment.Span = store.WithFront
	return attachment
}

// watchKeeper adds the keeper's evidence for a restart.
func (a *assembly) watchKeeper() {
	if a.keeper == nil {
		return
	}
	a.prove(condition.Restart, "the --pki-dir", func(context.Context, condition.Effort) condition.Evidence {
		if c, failing := a.keeper.Failure(); failing {
			return condition.KeptUnless(c)
		}
		return condition.KeptUnless()
	})
}

// followRecord is a task of the store. An evicted server begins again, and then waits.
func (a *assembly) followRecord(ctx context.Context) error {
	raft, _ := a.group.(store.Replicated)
	err := a.keeper.Follow(ctx, trustLog{a.store, raft})
	if errors.Is(err, pki.ErrEvicted) {
		return &start.Transition{To: start.Member, Why: err.Error()}
	}
	return err
}

// reloadUnlessKept is reloadTLS for the checks. It leaves a failure that the keeper reports to the keeper, whose plan fits these files.
func (a *assembly) reloadUnlessKept() error {
	err := a.reloadTLS()
	if err != nil && a.keeper != nil {
		if _, failing := a.keeper.Failure(); failing {
			return nil
		}
	}
	return err
}
