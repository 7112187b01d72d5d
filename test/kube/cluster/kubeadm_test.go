package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	kubeadmapi "k8s.io/kubernetes/cmd/kubeadm/app/apis/kubeadm"
	"k8s.io/kubernetes/cmd/kubeadm/app/constants"
	"k8s.io/kubernetes/cmd/kubeadm/app/phases/certs"
	etcdphase "k8s.io/kubernetes/cmd/kubeadm/app/phases/etcd"
	etcdutil "k8s.io/kubernetes/cmd/kubeadm/app/util/etcd"
	"k8s.io/kubernetes/cmd/kubeadm/app/util/pkiutil"
	"k8s.io/kubernetes/cmd/kubeadm/app/util/staticpod"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// probeTimeout equals the timeout in kubeadm's manifests.
const probeTimeout = 15 * time.Second

// host simulates a control plane node. Each host has its own loopback address, directory and storage server.
// kubeadm's own code writes the manifests and sends the requests. The test acts as the kubelet and starts the manifest's command.
type host struct {
	*launch.Server
	config *kubeadmapi.InitConfiguration
	pod    *corev1.Pod // read from the manifest
}

// newHosts creates one host per name. Each gets the certificates that `kubeadm init phase certs etcd-…` would create, signed by one CA.
func newHosts(t *testing.T, dir string, names ...string) []*host {
	t.Helper()
	binary, err := storage.Binary()
	if err != nil {
		t.Fatal(err)
	}
	// kubeadm always uses the same ports. So use random loopback addresses, to avoid conflicts with other tests.
	network := fmt.Sprintf("127.%d.%d", 1+rand.IntN(254), rand.IntN(256))
	var hosts []*host
	for i, name := range names {
		h := &host{Server: launch.Prepare(t, launch.Options{
			Binary: binary, Syntax: launch.Verbatim, Name: name, Dir: filepath.Join(dir, name), StopTimeout: stopTimeout, StopAtEnd: true,
		})}
		h.config = kubeadmConfig(h.Dir, name, fmt.Sprintf("%s.%d", network, i+1))
		h.Endpoint, h.Secure = strings.TrimPrefix(etcdutil.GetClientURL(&h.config.LocalAPIEndpoint), "https://"), true
		h.PeerURL = etcdutil.GetPeerURL(&h.config.LocalAPIEndpoint)
		hosts = append(hosts, h)
		if err := h.certify(hosts[0]); err != nil {
			t.Fatal(err)
		}
	}
	return hosts
}

func kubeadmConfig(dir, name, address string) *kubeadmapi.InitConfiguration {
	c := &kubeadmapi.InitConfiguration{LocalAPIEndpoint: kubeadmapi.APIEndpoint{AdvertiseAddress: address, BindPort: constants.KubeAPIServerPort}}
	c.NodeRegistration.Name = name
	c.KubernetesVersion = "v1.37.3"
	c.CertificatesDir = filepath.Join(dir, "pki")
	c.EncryptionAlgorithm = kubeadmapi.EncryptionAlgorithmRSA2048
	c.Etcd.Local = &kubeadmapi.LocalEtcd{
		DataDir: filepath.Join(dir, "data"),
		// By default every node also listens on 127.0.0.1. These nodes share one machine, so each must listen only on its own address.
		ExtraArgs: []kubeadmapi.Arg{
			{Name: "listen-client-urls", Value: etcdutil.GetClientURLByIP(address)},
			{Name: "listen-metrics-urls", Value: "http://" + net.JoinHostPort(address, strconv.Itoa(constants.EtcdMetricsPort))},
		},
	}
	return c
}

// certify creates the node's certificates. The first node creates the CA, and the others copy it.
func (h *host) certify(first *host) error {
	pki := h.config.CertificatesDir
	if err := os.MkdirAll(filepath.Join(pki, "etcd"), 0o700); err != nil {
		return err
	}
	if h == first {
		if _, _, err := certs.KubeadmCertEtcdCA().CreateAsCA(h.config); err != nil {
			return err
		}
	} else {
		for _, name := range []string{constants.EtcdCACertName, constants.EtcdCAKeyName} {
			content, err := os.ReadFile(first.pki(name))
			if err != nil {
				return err
			}
			if err := os.WriteFile(h.pki(name), content, 0o600); err != nil {
				return err
			}
		}
	}
	certificate, key, err := pkiutil.TryLoadCertAndKeyFromDisk(pki, constants.EtcdCACertAndKeyBaseName)
	if err != nil {
		return err
	}
	for _, c := range []*certs.KubeadmCert{
		certs.KubeadmCertEtcdServer(), certs.KubeadmCertEtcdPeer(), certs.KubeadmCertEtcdHealthcheck(), certs.KubeadmCertEtcdAPIClient(),
	} {
		if err := c.CreateFromCA(h.config, certificate, key); err != nil {
			return err
		}
	}
	return nil
}

func (h *host) pki(name string) string { return filepath.Join(h.config.CertificatesDir, name) }
func (h *host) manifests() string      { return filepath.Join(h.Dir, "manifests") }

// bootstrap writes the manifest of an initial member of a new cluster.
func (h *host) bootstrap(members ...*host) error {
	config := h.config.ClusterConfiguration.DeepCopy()
	config.Etcd.Local.ExtraArgs = append(config.Etcd.Local.ExtraArgs, kubeadmapi.Arg{Name: "history-retention", Value: "1h"})
	if len(members) > 1 {
		var all []string
		for _, m := range members {
			all = append(all, m.Name+"="+m.PeerURL)
		}
		config.Etcd.Local.ExtraArgs = append(config.Etcd.Local.ExtraArgs, kubeadmapi.Arg{Name: "initial-cluster", Value: strings.Join(all, ",")})
	}
	return etcdphase.CreateLocalEtcdStaticPodManifestFile(h.manifests(), "", h.Name, config, &h.config.LocalAPIEndpoint, false)
}

// join runs the etcd phases of `kubeadm join --control-plane`, and returns when the member is a voter.
func (h *host) join(ctx context.Context, client kubernetes.Interface) error {
	if err := etcdphase.CheckLocalEtcdClusterStatus(client, h.config.CertificatesDir); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	kubelet := make(chan error, 1)
	go func() { kubelet <- h.startOnManifest(ctx) }()
	err := etcdphase.CreateStackedEtcdStaticPodManifestFile(client, h.manifests(), "", h.Name, &h.config.ClusterConfiguration,
		&h.config.LocalAPIEndpoint, false, h.config.CertificatesDir)
	if err != nil {
		cancel(err)
	}
	if err := errors.Join(err, <-kubelet); err != nil {
		return fmt.Errorf("%s joins: %w\n%s", h.Name, err, h.LogTail())
	}
	return h.mirror(ctx, client)
}

// startOnManifest waits for the manifest and starts the server.
func (h *host) startOnManifest(ctx context.Context) error {
	err := await.Poll(ctx, "the manifest of "+h.Name, func(context.Context) error {
		_, err := staticpod.ReadStaticPodFromDisk(constants.GetStaticPodFilepath(constants.Etcd, h.manifests()))
		return err
	})
	if err != nil {
		return err
	}
	return h.Start(ctx)
}

// mirror creates the static pod's mirror pod, as a kubelet does. kubeadm uses mirror pods to find the members.
func (h *host) mirror(ctx context.Context, client kubernetes.Interface) error {
	pod := h.pod.DeepCopy()
	pod.Name += "-" + h.Name
	pod.Annotations[corev1.MirrorPodAnnotationKey] = h.Name
	pod.Spec.NodeName = h.Name
	pods := client.CoreV1().Pods(pod.Namespace)
	made, err := pods.Create(ctx, pod, metav1.CreateOptions{})
	if err != nil {
		return fmt.Errorf("mirror the pod of %s: %w", h.Name, err)
	}
	made.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}
	_, err = pods.UpdateStatus(ctx, made, metav1.UpdateOptions{})
	return err
}

// reset runs the etcd phase of `kubeadm reset`, and waits for the removed member to exit.
func (h *host) reset(ctx context.Context, client kubernetes.Interface) error {
	if err := etcdphase.RemoveStackedEtcdMemberFromCluster(client, h.config); err != nil {
		return err
	}
	select {
	case <-h.Exited():
	case <-ctx.Done():
		return fmt.Errorf("%s was removed but still runs: %w", h.Name, ctx.Err())
	}
	pods := client.CoreV1().Pods(h.pod.Namespace)
	now := int64(0)
	if err := pods.Delete(ctx, h.pod.Name+"-"+h.Name, metav1.DeleteOptions{GracePeriodSeconds: &now}); err != nil {
		return err
	}
	return errors.Join(os.RemoveAll(h.manifests()), os.RemoveAll(h.config.Etcd.Local.DataDir))
}

// start runs the server under test with the manifest's arguments.
func (h *host) start() error {
	var err error
	if h.pod, err = staticpod.ReadStaticPodFromDisk(constants.GetStaticPodFilepath(constants.Etcd, h.manifests())); err != nil {
		return err
	}
	h.Flags = h.pod.Spec.Containers[0].Command[1:]
	return h.Launch()
}

// Start starts the server and waits until the manifest's startup probe succeeds.
func (h *host) Start(ctx context.Context) error {
	if err := h.start(); err != nil {
		return err
	}
	return h.await(ctx)
}

func (h *host) await(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	probe := h.pod.Spec.Containers[0].StartupProbe.HTTPGet
	var port string
	for _, p := range h.pod.Spec.Containers[0].Ports {
		if p.Name == probe.Port.String() {
			port = strconv.Itoa(int(p.ContainerPort))
		}
	}
	url := strings.ToLower(string(probe.Scheme)) + "://" + net.JoinHostPort(probe.Host, port) + probe.Path
	return h.Await(ctx, probe.Path+" of "+h.Name, func(ctx context.Context) error { return get(ctx, url) })
}

// get sends an HTTP probe as a kubelet does.
func get(ctx context.Context, url string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", url, resp.Status)
	}
	return nil
}
