package cluster

import (
	"maps"
	"slices"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// everyone is the member ID of an alarm for all members.
const everyone = 0

// verdict returns the members whose answer differs from the answer of a majority of the voters, as etcd's CompactHashCheck does.
// If the answers differ and none has a majority, the result holds only the ID 0, which means all members.
//
// A voter that did not answer is never in the result, but still counts in the size of the cluster. Learners do not count toward a majority.
func verdict[A comparable](answers map[uint64]A, voters []uint64) []uint64 {
	votes := map[A]int{}
	different := map[A]bool{}
	for id, a := range answers {
		different[a] = true
		if slices.Contains(voters, id) {
			votes[a]++
		}
	}
	if len(different) <= 1 {
		return nil
	}
	for right, n := range votes {
		if n <= len(voters)/2 {
			continue
		}
		var wrong []uint64
		for id, a := range answers {
			if a != right {
				wrong = append(wrong, id)
			}
		}
		return slices.Sorted(slices.Values(wrong))
	}
	return []uint64{everyone}
}

// suspects returns the members that need a CORRUPT alarm. Unlike verdict, it does not name all members because of one that already has
// the alarm.
func suspects[A comparable](answers map[uint64]A, ix *mvcc.Index) []uint64 {
	voters := votersOf(ix)
	wrong := verdict(answers, voters)
	if !slices.Contains(wrong, everyone) {
		return wrong
	}
	trusted := maps.Clone(answers)
	maps.DeleteFunc(trusted, func(id uint64, _ A) bool { return hasCorruptAlarm(ix, id) })
	return verdict(trusted, voters)
}

func votersOf(ix *mvcc.Index) []uint64 {
	var ids []uint64
	for _, m := range ix.Members() {
		if !m.IsLearner {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// bestPosition returns the position for which the most members reported a hash, and those hashes. In a tie, the later position wins.
func bestPosition(hashes map[int64]map[uint64]uint64) (at int64, answers map[uint64]uint64) {
	for _, p := range slices.Sorted(maps.Keys(hashes)) {
		if len(hashes[p]) >= len(answers) {
			at = p
			answers = hashes[p]
		}
	}
	return at, answers
}
