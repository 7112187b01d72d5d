package cluster

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// loadedAPI is a kube-apiserver with clients that write, read and watch.
type loadedAPI struct {
	*harness
	name string
	load *load

	probes     []*probe
	stopProbes func()
	// busy watches the ConfigMaps that the load creates. idle watches PodTemplates, which only checkIdleWatch creates.
	busy, idle *recorder
}

func (a *loadedAPI) startLoad(t *testing.T) {
	core := a.kube.CoreV1()
	configMaps, templates := core.ConfigMaps(a.load.namespace), core.PodTemplates(a.load.namespace)
	list, err := configMaps.List(t.Context(), metav1.ListOptions{Limit: 1})
	assert.OK(t, err)
	a.busy = record(t, configMaps.Watch, list.ResourceVersion)
	idleList, err := templates.List(t.Context(), metav1.ListOptions{})
	assert.OK(t, err)
	a.idle = record(t, templates.Watch, idleList.ResourceVersion)

	a.probes = nil
	add := func(verb string, every time.Duration, request func(context.Context) error) {
		a.probes = append(a.probes, &probe{name: verb + " on " + a.name, every: every, timeout: waitTimeout, request: request})
	}
	var last int64
	add("create", 20*time.Millisecond, func(ctx context.Context) error {
		name := fmt.Sprintf("written-%06d", a.load.next.Add(1))
		object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}, Data: map[string]string{"key": name}}
		created, err := configMaps.Create(ctx, object, metav1.CreateOptions{})
		if err == nil {
			last = a.load.record(created, last)
		}
		return err
	})
	// kube-apiserver attaches Events to a lease whose ID it has cached.
	add("event", 100*time.Millisecond, func(ctx context.Context) error {
		about := corev1.ObjectReference{Kind: "Pod", Namespace: a.load.namespace, Name: "moving"}
		event := &corev1.Event{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("event-", a.load.next.Add(1))}, InvolvedObject: about}
		_, err := core.Events(a.load.namespace).Create(ctx, event, metav1.CreateOptions{})
		return err
	})
	add("get", 20*time.Millisecond, func(ctx context.Context) error {
		_, err := core.Namespaces().Get(ctx, metav1.NamespaceSystem, metav1.GetOptions{})
		return err
	})
	// A consistent list from the watch cache needs a progress notification.
	add("list", 100*time.Millisecond, func(ctx context.Context) error {
		_, err := core.Namespaces().List(ctx, metav1.ListOptions{})
		return err
	})
	a.stopProbes = sync.OnceFunc(runProbes(t, a.probes))
	t.Cleanup(a.stopProbes)
}

// stopLoad fails the test if any request has failed since startLoad.
func (a *loadedAPI) stopLoad(t *testing.T) {
	t.Helper()
	a.stopProbes()
	a.checkProbes(t)
	a.checkWatch(t)
}

func (a *loadedAPI) checkProbes(t *testing.T) {
	t.Helper()
	for _, p := range a.probes {
		assert.OK(t, p.err())
	}
}

func (a *loadedAPI) mark() {
	for _, p := range a.probes {
		p.mark()
	}
}

// awaitSteady waits until each probe has succeeded several times since mark.
func (a *loadedAPI) awaitSteady(t *testing.T) {
	t.Helper()
	a.await(t, "more requests", func(context.Context) error {
		a.checkProbes(t)
		for _, p := range a.probes {
			if !p.steady() {
				return errors.New(p.String())
			}
		}
		return nil
	})
}

// logLongestWaits covers the time since mark, and the requests that are in flight.
func (a *loadedAPI) logLongestWaits(t *testing.T) {
	t.Helper()
	for _, p := range a.probes {
		ended := p.ended()
		a.await(t, p.name, func(context.Context) error {
			if p.ended() == ended {
				return errors.New("the request is in flight")
			}
			return nil
		})
		t.Logf("the longest wait during keelson cutover: %-14s %v", p.name, p.longestWait().Round(time.Millisecond))
	}
}

// checkWatch checks that the watch has had each acknowledged write since its start, through either kube-apiserver.
func (a *loadedAPI) checkWatch(t *testing.T) {
	t.Helper()
	written := a.load.written()
	a.await(t, "every write in the watch on "+a.name, func(context.Context) error { return a.busy.has(written) })
}

// checkIdleWatch checks that the watch of an idle resource still works.
func (a *loadedAPI) checkIdleWatch(t *testing.T) {
	t.Helper()
	template := &corev1.PodTemplate{ObjectMeta: metav1.ObjectMeta{GenerateName: "idle-"}}
	template.Template.Spec.Containers = []corev1.Container{{Name: application, Image: "shop:1"}}
	created, err := a.kube.CoreV1().PodTemplates(a.load.namespace).Create(t.Context(), template, metav1.CreateOptions{})
	assert.OK(t, err)
	revision, err := strconv.ParseInt(created.ResourceVersion, 10, 64)
	assert.OK(t, err)
	a.await(t, "the idle watch on "+a.name, func(context.Context) error { return a.idle.has(map[string]int64{created.Name: revision}) })
}

// disturbances returns the counters that rise if a watch cache starts again or drops a watcher, by their series.
func (a *loadedAPI) disturbances(t *testing.T) map[string]string {
	t.Helper()
	const starts = "apiserver_watch_cache_initializations_total"
	page, err := a.kube.RESTClient().Get().AbsPath("/metrics").DoRaw(t.Context())
	assert.OK(t, err)
	counters := map[string]string{}
	for line := range strings.Lines(string(page)) {
		switch name, _, _ := strings.Cut(line, "{"); name {
		case starts, "apiserver_watch_cache_initialization_errors_total", "apiserver_terminated_watchers_total":
			series, value, _ := strings.Cut(strings.TrimSpace(line), " ")
			counters[series] = value
		}
	}
	if counters[starts+`{group="",resource="podtemplates"}`] == "" {
		t.Fatalf("%s does not count the starts of the watch cache for PodTemplates: %v", a.name, counters)
	}
	return counters
}

// recorder records the events of one watch. Unlike an informer, it never watches again.
type recorder struct {
	from int64

	mu   sync.Mutex
	seen map[int64]string // the object's name, by revision
	err  error
}

func record(t *testing.T, open func(context.Context, metav1.ListOptions) (watch.Interface, error), from string) *recorder {
	revision, err := strconv.ParseInt(from, 10, 64)
	assert.OK(t, err)
	w, err := open(t.Context(), metav1.ListOptions{ResourceVersion: from})
	assert.OK(t, err)
	r := &recorder{from: revision, seen: map[int64]string{}}
	go func() {
		defer w.Stop()
		err := r.receive(w)
		r.mu.Lock()
		defer r.mu.Unlock()
		r.err = err
	}()
	return r
}

func (r *recorder) receive(w watch.Interface) error {
	last := r.from
	for event := range w.ResultChan() {
		object, ok := event.Object.(metav1.Object)
		if !ok {
			return fmt.Errorf("the watch has failed: %v", event.Object)
		}
		revision, err := strconv.ParseInt(object.GetResourceVersion(), 10, 64)
		if err != nil || revision <= last {
			return fmt.Errorf("the watch got the resource version %q after %d", object.GetResourceVersion(), last)
		}
		last = revision
		r.mu.Lock()
		r.seen[revision] = object.GetName()
		r.mu.Unlock()
	}
	return errors.New("the watch has ended")
}

// has checks that the watch is open, and has had each write since its start. written has their revisions, by name.
func (r *recorder) has(written map[string]int64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err != nil {
		return await.GiveUp(r.err)
	}
	for name, revision := range written {
		if revision > r.from && r.seen[revision] != name {
			return fmt.Errorf("the watch lacks %s at revision %d", name, revision)
		}
	}
	return nil
}
