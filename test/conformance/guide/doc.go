// Package guide checks the manual's links, and runs the sh blocks of these pages, as a reader would:
//
//   - docs/start.md
//   - docs/advanced/clients.md, on servers with the certificates and flags that kubeadm gives etcd
//   - docs/advanced/by-hand.md
//   - docs/every-day/backups.md and docs/every-day/undo.md
package guide
