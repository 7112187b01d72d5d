// Package kubeobject reads the values that kube-apiserver stores: protobuf, JSON and CBOR, each of them plain, compressed or
// encrypted. No other package knows these forms. It must not import Kubernetes' libraries.
//
//   - Any client can store any value. A malformed value causes no panic: it lacks the field that was asked for.
//   - The commit loop reads values. So the work after Peek is linear in the stored length, and Work estimates that of Latest.
//
// The package has no state, and never modifies a value.
package kubeobject
