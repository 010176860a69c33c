# An example configuration of Prometheus for one Quarry cluster. Replace the targets with your machines.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # One job for each cluster. The alert rules expect its name to start with "quarry".
  - job_name: quarry
    static_configs:
      # List every metaserver: whichever leads exports the metrics of the cluster.
      - targets: [node1.example.org:9410, node2.example.org:9410, node3.example.org:9410]
      # Dataservers. Add gateways and mounts in the same way.
      - targets: [node1.example.org:9420, node2.example.org:9420, node3.example.org:9420]
