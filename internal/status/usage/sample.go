package usage

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/internal/kube/kubeobject"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

const (
	// A tally takes its first freeSamples at once, and then one in sampleEveryMS.
	freeSamples   = 8
	sampleEveryMS = 100
	// workPerSecond limits the samples of a store. A sample costs sampleWork, plus the bytes that may be read for it.
	workPerSecond = 1 << 20
	sampleWork    = 2 << 10
	// staleAfterMS is the age at which a manager's time cannot be that of the write. It allows for clocks that differ.
	staleAfterMS = 10_000

	maxManagers    = 6
	maxManagerName = 128 // Kubernetes' own limit
)

// sampler limits the time that the commit loop spends on reading values.
type sampler struct{ second, work int64 }

// offer adds a value to the tally at t if a sample is due. It makes the tally if there is none.
func (s *sampler) offer(t **tally, value []byte, now int64) {
	if *t != nil && (*t).sampled >= freeSamples && (*t).tick == now/sampleEveryMS {
		return
	}
	if s.second != now/1000 {
		*s = sampler{second: now / 1000}
	}
	if s.work >= workPerSecond {
		return
	}
	s.work += sampleWork + int64(kubeobject.Work(value))
	if *t == nil {
		*t = new(tally)
	}
	(*t).add(value, now)
}

// tally counts the field managers of some sampled values.
type tally struct {
	sampled, encrypted, without, others int64
	tick                                int64 // of the last sample
	managers                            [maxManagers]managerCount
}

type managerCount struct {
	name               string
	samples, uncertain int64
}

func (t *tally) add(value []byte, now int64) {
	t.sampled, t.tick = t.sampled+1, now/sampleEveryMS
	if kubeobject.Encrypted(value) {
		t.encrypted++
		return
	}
	latest, ok := kubeobject.Latest(value)
	if !ok {
		t.without++
		return
	}
	m := managerCount{name: string(latest.Manager[:min(len(latest.Manager), maxManagerName)]), samples: 1}
	if latest.Tied || latest.Unix < (now-staleAfterMS)/1000 {
		m.uncertain = 1
	}
	t.count(m)
}

// count adds to a manager. If there is no room, the rarest manager moves to t.others.
func (t *tally) count(m managerCount) {
	rarest := &t.managers[0]
	for i := range t.managers {
		have := &t.managers[i]
		if have.name == m.name {
			have.samples, have.uncertain = have.samples+m.samples, have.uncertain+m.uncertain
			return
		}
		if have.samples < rarest.samples {
			rarest = have
		}
	}
	t.others += rarest.samples
	*rarest = m
}

// merge adds o, which may be nil.
func (t *tally) merge(o *tally) {
	if o == nil {
		return
	}
	t.sampled, t.encrypted, t.without, t.others = t.sampled+o.sampled, t.encrypted+o.encrypted, t.without+o.without, t.others+o.others
	for _, m := range o.managers {
		if m.samples > 0 {
			t.count(m)
		}
	}
}

func (t *tally) message() *usagepb.Managers {
	m := &usagepb.Managers{Sampled: t.sampled, Encrypted: t.encrypted, Without: t.without, Others: t.others}
	for _, c := range t.managers {
		if c.samples > 0 {
			m.Managers = append(m.Managers, &usagepb.Manager{Name: []byte(c.name), Samples: c.samples, Uncertain: c.uncertain})
		}
	}
	slices.SortFunc(m.Managers, func(a, b *usagepb.Manager) int {
		return cmp.Or(cmp.Compare(b.Samples, a.Samples), slices.Compare(a.Name, b.Name))
	})
	return m
}
