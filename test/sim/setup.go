package sim

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/test/kit/testcert"
	"github.com/keelson-io/keelson/test/sim/simbucket"
	"github.com/keelson-io/keelson/test/sim/simshare"
)

const (
	clientHost, bucketHost = "clients", "bucket"
	bucketName             = "backups"
)

// files are the keys and certificates. They are on no simulated disk.
type files struct {
	dir      string
	identity *age.X25519Identity
	ca       *testcert.Cert
}

func (f files) path(name string) string { return filepath.Join(f.dir, name) }

// build makes the machines, the place and the database. It starts no server.
func (w *world) build() {
	w.buildMachines("")
	w.buildPlace()
	if w.plan.shared {
		w.serveDatabase()
	}
	for _, n := range w.nodes {
		if w.plan.has(clockJump) && w.dice.chance(40) {
			w.tell("the clock of %s is wrong", n)
			w.jumpClock(n)
		}
	}
	w.tell("flags of a: %s", strings.Join(w.serverFlags(w.nodes[0]), " "))
}

// buildMachines names them a, b and so on, with the suffix.
func (w *world) buildMachines(suffix string) {
	w.suffix = suffix
	w.writeFiles()
	w.size.Store(int64(w.plan.size))
	for i := range w.plan.machines {
		w.nodes = append(w.nodes, w.newNode(i, string(rune('a'+i))+suffix, w.plan.invitations))
	}
	each(w.nodes, w.issueCertificate)
	if distant(w.plan) {
		w.spreadOut()
	}
}

func (w *world) writeFiles() {
	//lint:ignore SA1019 users keep their X25519 keys
	identity, err := age.GenerateX25519Identity()
	w.must(err)
	w.files = files{dir: w.emptyDir(), identity: identity}
	w.must(os.WriteFile(w.files.path("backup.key"), []byte(identity.String()), 0o600))
	w.must(os.WriteFile(w.files.path("credentials"), []byte(simbucket.Credentials), 0o600))
	w.files.ca = testcert.Root("peers", lasting)
	w.must(w.files.ca.Write(w.files.path("ca")))
	if w.plan.hosted {
		w.writeAdminFiles()
	}
}

// lasting keeps a certificate from looking old to a clock that jumps.
func lasting(c *testcert.Cert) { c.NotAfter = time.Now().AddDate(10, 0, 0) }

func (w *world) issueCertificate(n *node) {
	w.must(w.files.ca.Server(n.name, testcert.BothUses, lasting).Write(w.files.path(n.name)))
}

// buildPlace makes the share or the bucket. The stores of a move have one bucket.
func (w *world) buildPlace() {
	if w.plan.share {
		var err error
		w.share, err = simshare.New(w.newDir(), w.newDir(), w.seed)
		w.must(err)
	} else if w.bucket == nil {
		w.serveBucket()
	}
}

func (w *world) serveBucket() {
	w.bucket = simbucket.New(bucketName)
	d := newDice(w.seed, 2)
	w.bucket.OnRequest(func(kind simbucket.Kind, object string) simbucket.Fault {
		d.sleep(40 * time.Millisecond)
		t := w.bucketTrouble.Load()
		if t == nil && w.inStorm.Load() && w.plan.has(flakyBucket) {
			// These requests are too rare to meet a fault by chance.
			t = &bucketTrouble{kinds: []simbucket.Kind{simbucket.Delete, simbucket.Multipart}, fault: pick(d, simbucket.Faults...), percent: 20}
		}
		if t == nil || !slices.Contains(t.kinds, kind) || !d.chance(t.percent) {
			return simbucket.None
		}
		w.logf("bucket: %s of %s: %s", kind, object, t.fault)
		w.reach(bucketPath(kind))
		return t.fault
	})
	l, err := w.net.Host(bucketHost).Start().Listen(context.Background(), nil, "tcp", ":9000")
	w.must(err)
	go func() { w.must(http.Serve(l, w.bucket)) }()
}

func (n *node) clientURL() string {
	if n.w.plan.hosted {
		return "https://" + n.name + ":2379"
	}
	return "http://" + n.name + ":2379"
}

func (n *node) secureURL() string { return "https://" + n.name + ":2381" }
func (n *node) peerURL() string   { return n.w.peerScheme() + n.name + ":2380" }

func (w *world) peerScheme() string {
	if w.plan.peerTLS || w.plan.invitations {
		return "https://"
	}
	return "http://"
}

func peerList(nodes []*node) string {
	var pairs []string
	for _, n := range nodes {
		pairs = append(pairs, n.name+"="+n.peerURL())
	}
	return strings.Join(pairs, ",")
}

// serverFlags returns a server's usual command line, without its data directory.
func (w *world) serverFlags(n *node) []string {
	if w.plan.hosted {
		return w.hostFlags(n)
	}
	flags := []string{"--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=" + n.clientURL(), "--bcrypt-cost=4"}
	identity := w.identityFlags
	if n.invited {
		identity = invitedFlags
	} else if w.plan.shared {
		identity = equalFlags
	}
	flags = slices.Concat(flags, identity(n), w.backupFlags(), w.plan.flags)
	if w.plan.smallQuota {
		flags = append(flags, fmt.Sprint("--quota-backend-bytes=", w.plan.quota()))
	}
	if relaxed(w.plan) && !w.strict.Load() {
		flags = append(flags, "--sync=relaxed", "--sync-interval="+w.plan.syncInterval.String())
	}
	if !slices.Contains(w.nodes, n) && !n.invited || w.plan.shared {
		return flags
	}
	flags = append(flags, "--listen-peer-urls="+w.peerScheme()+"0.0.0.0:2380")
	if w.plan.peers && !n.invited {
		flags = append(flags, fmt.Sprint("--initial-size=", w.size.Load()))
	}
	if w.plan.witness {
		flags = append(flags, "--witness="+w.place())
		if !hasBackups(w.plan) {
			flags = append(flags, w.bucketFlags()...)
		}
	}
	if w.plan.peerTLS {
		own := w.files.path(n.name)
		flags = append(flags, "--peer-cert-file="+own+".crt", "--peer-key-file="+own+".key", "--peer-trusted-ca-file="+w.files.path("ca.crt"))
	}
	return flags
}

// invitedFlags replace the usual client URLs. --pki-dir needs one with TLS, and the clients keep using the other.
func invitedFlags(n *node) []string {
	return []string{
		"--name=" + n.name, "--initial-advertise-peer-urls=" + n.peerURL(),
		"--listen-client-urls=https://0.0.0.0:2381,http://0.0.0.0:2379", "--advertise-client-urls=" + n.secureURL() + "," + n.clientURL(),
	}
}

// identityFlags are those that a restore needs too.
func (w *world) identityFlags(n *node) []string {
	switch name := "--name=" + n.name; {
	case !slices.Contains(w.nodes, n):
		return []string{name}
	case n.invited:
		return []string{name, "--peers=" + w.directory(n).Peers().String()}
	case w.plan.peers:
		return []string{name, "--peers=" + peerList(w.nodes)}
	default:
		return []string{name, "--initial-advertise-peer-urls=" + n.peerURL(), "--initial-cluster=" + peerList(w.members())}
	}
}

// folder is the part of the place that has the backups.
func (w *world) folder() string      { return path.Join("store"+w.suffix, w.storeID) }
func (w *world) destination() string { return w.place() + "/store" + w.suffix }

func (w *world) backupFlags() []string {
	p := w.plan
	if !hasBackups(p) {
		return nil
	}
	flags := w.bucketFlags()
	if backedUp(p) {
		flags = append(w.readerFlags(), "--backup-continuous="+p.interval.String(), "--backup-keep-for="+p.keepFor.String())
	}
	flags = append(flags, "--backup-to="+w.destination())
	if p.snapshots {
		flags = append(flags, "--backup-schedule=@every 1m")
	}
	if p.encrypted {
		flags = append(flags, "--backup-recipient="+w.files.identity.Recipient().String())
	}
	if p.restoreIfEmpty {
		flags = append(flags, "--restore-if-empty")
	}
	return flags
}

func (w *world) bucketFlags() []string {
	if w.plan.share {
		return nil
	}
	flags := []string{
		"--backup-s3-endpoint=http://" + bucketHost + ":9000",
		"--backup-s3-credentials-file=" + w.files.path("credentials"),
	}
	if !w.plan.has(flakyBucket) { // otherwise the client must ask for it
		flags = append(flags, "--backup-s3-region=sim")
	}
	return flags
}

// readerFlags let a server or a command read the backups.
func (w *world) readerFlags() []string {
	if w.plan.encrypted {
		return append(w.bucketFlags(), "--backup-identity-file="+w.files.path("backup.key"))
	}
	return w.bucketFlags()
}
