package mvcc

import "github.com/keelson-io/keelson/drivers"

// Events returns the key changes in the entry e. It returns none if the entry's revision is below the argument "from". It sets
// Event.Replaces if the index has the key's previous version. It returns *drivers.DamagedValues if a change lacks its value
// (Entry.Damaged).
func (ix *Index) Events(e *drivers.Entry, from int64) ([]*Event, error) {
	_, kind, meta, err := withoutUser(e)
	if err != nil {
		return nil, err
	}
	switch kind {
	case KindPut:
		key, v, err := decodePut(meta)
		if err != nil || v.Main < from {
			return nil, err
		}
		if lacksValue(e, &v) {
			return nil, errDamaged(e)
		}
		v.Position = e.Position
		return []*Event{ix.event(key, v, e.Value)}, nil
	case KindDelete:
		main, sub, keys, _, err := decodeDelete(meta)
		if err != nil || main < from {
			return nil, err
		}
		events := make([]*Event, len(keys))
		for i, k := range keys {
			events[i] = ix.event(k, Version{Main: main, Sub: sub + int32(i), Position: e.Position}, nil)
		}
		return events, nil
	}
	return nil, nil
}

func (ix *Index) event(key string, v Version, value []byte) *Event {
	ev := &Event{Key: key, Value: value, Version: v}
	if prev := ix.PrevVersion(key, v.Main); prev != nil {
		ev.Replaces = new(*prev)
	}
	return ev
}
