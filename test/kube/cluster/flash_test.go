package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/device"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

const (
	flashNamespace = "flash"
	stallTime      = time.Minute
	// renewDeadline is how long a leader of Kubernetes tries to renew its lease before it exits.
	renewDeadline = 10 * time.Second
)

// onFlash is a control plane on a Keelson with --sync=relaxed. Keelson's data and log output are on disk.
type onFlash struct {
	*harness
	disk   *device.Device
	server *launch.Server
	writes *load
}

// TestFlash stalls the disk under a control plane, and then cuts its power. It needs root: run make test-flash.
func TestFlash(t *testing.T) {
	h := startOnFlash(t)
	if t.Run("Stall", h.testStall) {
		t.Run("PowerCut", h.testPowerCut)
	}
}

func startOnFlash(t *testing.T) *onFlash {
	h := &onFlash{harness: emptyHarness(t)}
	var err error
	if h.disk, err = device.New(h.dir); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			if err := os.CopyFS(filepath.Join(h.dir, "disk-copy"), os.DirFS(h.disk.Dir())); err != nil {
				t.Logf("keep the disk's files: %v", err)
			}
		}
		if err := h.disk.Close(); err != nil {
			t.Error(err)
		}
	})
	// With these limits every commit and request logs a warning. An idle server would log almost nothing during the stall.
	flags := []string{"--sync=relaxed", "--enable-pprof", "--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns"}
	h.server = storage.Run(t, launch.Options{Dir: h.disk.Dir(), Flags: flags})
	// The page cache hides a stall from most writes of log output. With this attribute, each of them waits for the device.
	if out, err := exec.Command("chattr", "+S", h.server.LogFile()).CombinedOutput(); err != nil {
		t.Fatalf("chattr: %v: %s", err, out)
	}
	h.storage = []server{h.server}
	h.startAPI(t, Options{})
	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	h.createNamespace(t, flashNamespace)
	h.writes = newLoad(h.harness, flashNamespace)
	return h
}

// testStall checks that the leaders renew their leases while ConfigMaps wait for the disk.
// The harness makes kube-apiserver compact, and events expire, within that time.
func (h *onFlash) testStall(t *testing.T) {
	h.writeMaps(t)
	leaders := h.awaitRenewals(t)
	resume := h.stall(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	acknowledged := make(chan *corev1.ConfigMap, 1)
	go func() { acknowledged <- h.insistOnMap(ctx) }()

	var oldest time.Duration
	for begin := time.Now(); time.Since(begin) < stallTime; {
		time.Sleep(time.Second)
		age, err := h.checkAlive(ctx, leaders)
		if err != nil {
			t.Fatalf("after %v of the stall: %v\n%s", time.Since(begin).Round(time.Second), err, h.goroutines())
		}
		if len(acknowledged) > 0 {
			t.Fatal("a ConfigMap was acknowledged while the disk stalled")
		}
		oldest = max(oldest, age)
	}
	t.Logf("in a stall of %v, no lease was seen older than %v", stallTime, oldest.Round(time.Millisecond))

	resume()
	h.await(t, "the ConfigMap after the stall", func(context.Context) error { return wantCount(len(acknowledged), 1) })
	h.writes.record(<-acknowledged, 0)
	h.awaitRenewals(t)
	if _, err := h.checkAlive(ctx, leaders); err != nil {
		t.Fatalf("after the stall: %v", err)
	}
}

// testPowerCut loses renewals that clients have seen. The controllers die with Keelson. kube-apiserver stays, which is the harder case:
// its caches and watches remember the lost revisions.
func (h *onFlash) testPowerCut(t *testing.T) {
	informed := informer(t, h.harness, flashNamespace)
	h.writeMaps(t)
	h.stall(t)
	lost := h.awaitRenewals(t)
	h.cluster.KillControllers()
	before := h.revision(t)
	if err := h.disk.CutPower(h.server.Pid(), h.server.Exited()); err != nil {
		t.Fatal(err)
	}
	if err := h.server.Start(t.Context()); err != nil {
		t.Fatal(err)
	}

	after := h.revision(t)
	if after <= before {
		t.Errorf("the revision is %d after the power cut, and was %d before", after, before)
	}
	t.Logf("%d ConfigMaps were acknowledged; the revision went from %d to %d", h.writes.count(), before, after)
	for name, kept := range h.awaitLeaders(t, time.Time{}) {
		if kept.Holder != lost[name].Holder || !kept.Renewed.Before(lost[name].Renewed) {
			t.Errorf("the lease of %s is %v, want an earlier renewal of %v", name, kept, lost[name])
		}
	}
	// A list could come from kube-apiserver's cache. A get reads the store.
	err := compare(h.writes.written(), func(name string) (*corev1.ConfigMap, error) {
		return h.kube.CoreV1().ConfigMaps(flashNamespace).Get(t.Context(), name, metav1.GetOptions{})
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	h.awaitRenewals(t)
	h.writeMaps(t)
	h.await(t, "all ConfigMaps in the informer", func(context.Context) error { return compare(h.writes.written(), informed.Get) })
	if err := firstErrors(h.writes.wrong); err != nil {
		t.Error(err)
	}
	h.createNodes(t)
	h.kubectl(t, deployment("shop:1", 5), "--namespace="+flashNamespace, "apply", "-f", "-")
	h.awaitPods(t, flashNamespace, "shop:1", 5)
}

// stall stalls the disk until resume is called or the test ends.
func (h *onFlash) stall(t *testing.T) (resume func()) {
	t.Helper()
	if err := h.disk.Stall(); err != nil {
		t.Fatal(err)
	}
	resume = func() {
		if err := h.disk.Resume(); err != nil {
			t.Error(err)
		}
	}
	t.Cleanup(resume)
	return resume
}

func (h *onFlash) writeMaps(t *testing.T) {
	t.Helper()
	defer h.writes.start(t)()
	h.writes.awaitMore(t, 20)
}

// insistOnMap creates ConfigMaps until one is acknowledged, since a request times out before the stall ends. It returns nil if ctx ends.
func (h *onFlash) insistOnMap(ctx context.Context) *corev1.ConfigMap {
	for try := 0; ctx.Err() == nil; try++ {
		name := fmt.Sprintf("stalled-%d", try)
		wanted := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}, Data: map[string]string{"key": name}}
		if created, err := h.kube.CoreV1().ConfigMaps(flashNamespace).Create(ctx, wanted, metav1.CreateOptions{}); err == nil {
			return created
		}
		time.Sleep(100 * time.Millisecond)
	}
	return nil
}

// checkAlive checks that all programs are alive, and that the wanted leaders hold fresh leases. It returns the age of the older lease.
func (h *onFlash) checkAlive(ctx context.Context, want map[string]Leader) (oldest time.Duration, err error) {
	ctx, cancel := context.WithTimeout(ctx, renewDeadline)
	defer cancel()
	if err := errors.Join(h.cluster.Exited(), get(ctx, h.server.URL()+"/livez")); err != nil {
		return 0, err
	}
	leaders, err := Leaders(ctx, h.kube)
	if err != nil {
		return 0, err
	}
	for name, l := range leaders {
		if l.Holder != want[name].Holder {
			return 0, fmt.Errorf("the leader of %s is %s, want %s", name, l.Holder, want[name].Holder)
		}
		age := time.Since(l.Renewed)
		if age > renewDeadline {
			return 0, fmt.Errorf("%s has not renewed its lease for %v", name, age)
		}
		oldest = max(oldest, age)
	}
	return oldest, nil
}

// awaitRenewals waits for the next renewal by each leader.
func (h *onFlash) awaitRenewals(t *testing.T) map[string]Leader {
	t.Helper()
	return h.awaitLeaders(t, time.Now())
}

// awaitLeaders waits until each leader has renewed its lease since the given time.
func (h *onFlash) awaitLeaders(t *testing.T, since time.Time) (leaders map[string]Leader) {
	t.Helper()
	h.await(t, "the leaders", func(ctx context.Context) (err error) {
		if leaders, err = Leaders(ctx, h.kube); err != nil {
			return err
		}
		for name, l := range leaders {
			if l.Renewed.Before(since) {
				return fmt.Errorf("%s last renewed its lease at %v", name, l.Renewed)
			}
		}
		return nil
	})
	return leaders
}

// revision returns Keelson's current revision.
func (h *onFlash) revision(t *testing.T) int64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	answer, err := h.client(t).Get(ctx, "any")
	if err != nil {
		t.Fatal(err)
	}
	return answer.Header.Revision
}

// goroutines returns Keelson's stacks for a failure message. They show what waits for the disk.
func (h *onFlash) goroutines() string {
	client := http.Client{Timeout: renewDeadline}
	answer, err := client.Get(h.server.URL() + "/debug/pprof/goroutine?debug=1")
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	stacks, _ := io.ReadAll(answer.Body) // a part of them is useful too
	return string(stacks)
}
