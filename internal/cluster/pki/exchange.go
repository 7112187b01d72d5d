package pki

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// exchangeInterval is shorter than the time for which a first machine listens before it founds a cluster, or serves alone.
const exchangeInterval = 2 * time.Second

// keepExchanging exchanges copies of the record with each machine that the log does not reach. A machine with an old record would otherwise
// refuse the new members, and so never get the log that names them. A call that hangs delays no later one, so a machine that comes back is
// called within exchangeInterval.
func (k *Keeper) keepExchanging(ctx context.Context) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for k.o.Self.PeerURL != "" && wait.Sleep(ctx, exchangeInterval) {
		r, log := k.known.Load(), k.log.Load()
		for _, m := range r.List() {
			to := contactOf(m)
			led := log != nil && (*log).HasLeader()
			reached := led && (*log).Reaches(m.Name)
			if k.absences.watch(to.KeyID); reached || !led { // a server without a leader may be the one that is cut off
				k.absences.reset(to.KeyID)
			}
			if reached {
				k.unreached.Delete(to.KeyID)
			}
			if to.KeyID == k.keyID || !r.Trusts(k.keyID) || reached {
				continue
			}
			calls.Go(func() { k.exchange(ctx, to) })
		}
	}
}

// exchange drops its errors. The status reports the machines that are silent.
func (k *Keeper) exchange(ctx context.Context, to trust.Contact) {
	ctx, cancel := context.WithTimeout(ctx, 2*connectTimeout)
	defer cancel()
	call := func(e exchangeRequest) (*response, error) {
		if introduction := k.known.Load().Introduce(k.keyID); len(introduction) > 0 {
			return k.call(ctx, to, request{Introduction: introduction}, request{Exchange: &e})
		}
		return k.call(ctx, to, request{Exchange: &e})
	}
	resp, err := call(exchangeRequest{Fingerprint: trust.Fingerprint([]byte(k.known.Load().Encode()))})
	if err == nil {
		k.absences.reset(to.KeyID)
	}
	if isUnavailable(err) && !mayPass(err) {
		k.unreached.Store(to.KeyID, nil)
	} else {
		k.unreached.Delete(to.KeyID)
	}
	if errors.Is(err, ErrEvicted) {
		r := k.known.Load().Clone()
		r.Advance(k.keyID, trust.Evicted)
		_ = k.learn(r)
	}
	if err != nil || resp.Record == "" {
		return
	}
	other, err := trust.Decode(resp.Record)
	if err == nil {
		err = k.learn(other)
	}
	if err != nil {
		return
	}
	if own := k.known.Load().Encode(); own != resp.Record {
		_, _ = call(exchangeRequest{Record: own})
	}
}
