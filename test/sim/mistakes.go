package sim

import (
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// A mistake is something that an operator does wrong to a store that is well. The next status must not be well, nor make a promise that it voids.
type mistake struct {
	name  string
	fits  func(*world) bool
	voids condition.Promise
	// make returns what the remedy asks of the operator. Commands are left to world.settle.
	make func(*bluff, *node) (correct func())
}

// deletedFile is the only mistake that may leave the store well, since the file may have been needless.
const deletedFile = "one file of the backup is deleted"

var mistakes = []mistake{
	{"a bad renewal", hasPeerTLS, condition.Restart, (*bluff).renewBadly},
	{"a wrong advertised URL", anyStore, "", (*bluff).advertiseWrongly},
	{"--peers lacks a member", func(w *world) bool { return w.plan.peers && !invited(w.plan) && w.size.Load() > 2 }, condition.Failover, (*bluff).forgetPeer},
	{"another witness", (*world).isPair, condition.Failover, (*bluff).useOtherWitness},
	{"a full witness", (*world).isPair, condition.Failover, (*bluff).fillUp},
	{"a full destination", makesBackups, condition.Restore, (*bluff).fillUp},
	{"the backup is deleted", makesBackups, condition.Restore, (*bluff).deleteBackup},
	{deletedFile, makesBackups, "", (*bluff).deleteBackupFile},
}

func hasPeerTLS(w *world) bool   { return w.plan.peerTLS && w.size.Load() > 1 }
func makesBackups(w *world) bool { return hasBackups(w.plan) }

func (w *world) anyMistake() mistake {
	return pick(w.dice, slices.DeleteFunc(slices.Clone(mistakes), func(m mistake) bool { return !m.fits(w) })...)
}

func (b *bluff) makeMistake() {
	m, n := b.anyMistake(), b.oftenLeader(b.members())
	b.tell("mistake: %s (%s)", m.name, n)
	b.reach("mistake: " + m.name)
	b.correct = sync.OnceFunc(m.make(b, n))
	b.dice.sleep(0, 0, 5*time.Second, time.Minute)
	if s, _ := b.status(); s.Well && m.name != deletedFile || s.keeps(m.voids) {
		b.fail(promiseStatus, "after %q the status says %+v", m.name, s)
	}
}

func (b *bluff) renewBadly(n *node) func() {
	path, ca := b.files.path(n.name), b.files.ca
	b.must(pick(b.dice,
		testcert.Root("peers", lasting).Server(n.name, testcert.BothUses, lasting),
		ca.Server("stranger", testcert.BothUses, lasting),
		ca.Server(n.name, lasting),
		ca.Server(n.name, testcert.BothUses, testcert.Expired),
	).Write(path))
	if b.dice.chance(20) {
		b.must(os.Remove(path + ".key"))
	}
	b.net.Reset(n.host, pick(b.dice, without(b.members(), n)...).host)
	b.awaitWhole() // the old certificate stays in use
	return func() { b.issueCertificate(n) }
}

// restartWith gives a server wrong flags, which replace the usual ones.
func (b *bluff) restartWith(n *node, flags ...string) (correct func()) {
	n.setMistake(flags...)
	n.shutDown()()
	b.contents(n)
	time.Sleep(2 * time.Second) // it publishes its URLs
	return func() {
		n.setMistake()
		n.shutDown()()
	}
}

func (b *bluff) advertiseWrongly(n *node) func() {
	urls := pick(b.dice, "http://typo:2379", "http://"+n.name+":2397")
	if n.invited {
		urls = "https://typo:2381," + urls
	}
	return b.restartWith(n, "--advertise-client-urls="+urls)
}

func (b *bluff) forgetPeer(n *node) func() {
	return b.restartWith(n, "--peers="+peerList(without(b.members(), pick(b.dice, without(b.members(), n)...))), "--initial-size=1")
}

func (b *bluff) useOtherWitness(n *node) func() {
	return b.restartWith(n, "--witness="+b.place()+"/other")
}

func (b *bluff) fillUp(*node) func() { return b.fillPlace() }

func (b *bluff) backupFiles() []string {
	return slices.DeleteFunc(b.placeNames(), func(name string) bool { return !strings.HasPrefix(name, b.folder()+"/") })
}

func (b *bluff) deleteFiles(names ...string) func() {
	b.inDisaster.Store(true)
	for _, name := range names {
		b.logf("the operator deletes %s", name)
		b.must(b.removeObject(name))
	}
	return func() {}
}

func (b *bluff) deleteBackup(*node) func() { return b.deleteFiles(b.backupFiles()...) }
func (b *bluff) deleteBackupFile(*node) func() {
	return b.deleteFiles(pick(b.dice, b.backupFiles()...))
}
