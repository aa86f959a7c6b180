with torch.no_grad():
    print(f"step {trainer.global_step}, loss {model.training_step(data):.3f}")
lightning_checks.check_traffic_and_logs(trainer, model)
